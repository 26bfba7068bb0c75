//! The internal API, `/internal/*`: local store access, membership requests and link upgrades.

pub(super) mod cache;
pub(super) mod cluster;
pub(super) mod link;
