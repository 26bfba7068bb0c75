//! The client API (`/api/v1/*`) and the health probes. A request for a key is routed to that key's
//! owners.

pub(super) mod batch;
pub(super) mod condition;
pub(super) mod flush;
mod json;
pub(super) mod keys;
pub(super) mod pubsub;
mod reply;
pub(super) mod ring;
mod rmw;
pub(super) mod scan;
pub(super) mod status;
pub(super) mod ttl;
pub(super) mod value;
mod wait;
