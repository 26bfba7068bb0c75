//! The admin API for operators: `/admin/*` and `/metrics`.

pub(super) mod cluster;
pub(super) mod diagnosis;
pub(super) mod events;
pub(super) mod history;
pub(super) mod metrics;
pub(super) mod profiles;
pub(super) mod proxy;
pub(super) mod rankings;
pub(super) mod token;
