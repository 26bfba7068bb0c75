//! Code shared by the client, internal and admin APIs. This module does not import from those three
//! modules.

pub(super) mod bodies;
pub(super) mod error;
pub(super) mod negotiation;
pub(super) mod paths;
pub(super) mod record;
pub(super) mod request;
pub(super) mod response;
pub(super) mod state;
pub(super) mod status;
pub(super) mod stream;
