//! Describes the requests of the client API to [`Edge::record`].
//!
//! A request for one key counts under its method. So does each operation of a batch, beside the
//! batch itself.

use std::sync::Arc;
use std::time::Duration;

use hyper::{Method, StatusCode, Uri};
use percent_encoding::percent_decode_str;

use super::error::ApiError;
use super::paths::{BATCH, PREFIX};
use crate::commands::{Flags, Lookups};
use crate::edge::{Answered, Caller, Cause, Client, Edge, Failure, Sender, Subject, Tenant};
use crate::node::{Operation, Outcome};
use crate::runtime::Now;
use crate::telemetry::{Access, CommandName, Protocol};

const GET: CommandName = CommandName {
    index: 0,
    name: "get",
    access: Access::Read,
};
const PUT: CommandName = CommandName {
    index: 1,
    name: "put",
    access: Access::Write,
};
const DELETE: CommandName = CommandName {
    index: 2,
    name: "delete",
    access: Access::Write,
};
const PATCH: CommandName = CommandName {
    index: 3,
    name: "patch",
    access: Access::Write,
};
/// An unknown method, or an invalid operation of a batch.
pub(crate) const OTHER: CommandName = CommandName {
    index: 4,
    name: "other",
    access: Access::Other,
};

/// The lookups of a request, and its status in the access log.
pub(crate) type Effect = (Lookups, &'static str);
/// The effect of a request that is not for one key.
pub(crate) const OK: Effect = (Lookups { hits: 0, misses: 0 }, "ok");

/// An HTTP client.
#[derive(Clone, Copy)]
pub(crate) struct Requester<'a> {
    pub(crate) caller: &'a Caller,
    pub(crate) tenant: &'a Tenant,
    /// See [`Sender::batch`].
    pub(crate) batch: Option<Now>,
    /// The prefix of a listing or a flush.
    pub(crate) subject: Option<&'a Subject>,
}

impl Requester<'_> {
    /// Records a request. `key` is empty if it has none.
    pub(crate) fn record(
        self,
        edge: &Edge,
        command: &'static CommandName,
        key: &[u8],
        elapsed: Duration,
        result: Result<Effect, &ApiError>,
    ) {
        let Requester {
            caller,
            tenant,
            batch,
            subject,
        } = self;
        tenant.requests.inc();
        let sender = Sender {
            protocol: Protocol::Http,
            address: caller.address,
            tenant,
            batch,
            name: &String::new,
        };
        let (lookups, _) = result.unwrap_or(OK);
        let result = result.map(|(_, status)| status).map_err(failure);
        edge.record(
            sender,
            &Answered {
                command,
                key,
                subject,
                elapsed,
                lookups,
                result,
            },
        );
    }
}

/// Keeps a connection in the node's list of clients.
pub(crate) struct Listed<'a> {
    edge: &'a Edge,
    pub(crate) client: Arc<Client>,
}

impl<'a> Listed<'a> {
    pub(crate) fn new(edge: &'a Edge, caller: &Caller) -> Listed<'a> {
        let client = edge.http_clients.add(caller, edge.node.clock.uptime_ms());
        Listed { edge, client }
    }

    pub(crate) fn note_request(&self, command: &CommandName, tenant: &Tenant) {
        let mut state = self.client.state.lock();
        state.activity.at = self.edge.node.clock.uptime_ms();
        state.activity.last_command = Some(command.name);
        state.activity.commands += 1;
        if state.user != tenant.name {
            state.user.clone_from(&tenant.name);
        }
    }
}

impl Drop for Listed<'_> {
    fn drop(&mut self) {
        self.edge.http_clients.remove(&self.client);
    }
}

/// Returns the name of a request, or `None` if it concerns neither keys nor channels.
pub(crate) fn name_of_request(method: &Method, path: &str) -> Option<&'static CommandName> {
    Some(match path {
        _ if path.starts_with(PREFIX) => name_of_method(method),
        BATCH => &CommandName {
            index: 5,
            name: "batch",
            access: Access::Other,
        },
        "/api/v1/keys" => &CommandName {
            index: 6,
            name: "keys",
            access: Access::Read,
        },
        "/api/v1/flush" => &CommandName {
            index: 7,
            name: "flush",
            access: Access::Write,
        },
        "/api/v1/publish" => &CommandName {
            index: 8,
            name: "publish",
            access: Access::Other,
        },
        "/api/v1/subscribe" => &CommandName {
            index: 9,
            name: "subscribe",
            access: Access::Other,
        },
        _ => return None,
    })
}

/// Returns the parameter `prefix` of a request.
pub(crate) fn subject_of_request(uri: &Uri) -> Option<Subject> {
    let mut parameters = uri.query()?.split('&');
    let prefix = parameters.find_map(|parameter| parameter.strip_prefix("prefix="))?;
    Some(Subject::Text(percent_decode_str(prefix).collect()))
}

/// Returns the name of a request for one key.
pub(crate) fn name_of_method(method: &Method) -> &'static CommandName {
    match *method {
        Method::GET | Method::HEAD => &GET,
        Method::PUT => &PUT,
        Method::DELETE => &DELETE,
        Method::PATCH => &PATCH,
        _ => &OTHER,
    }
}

/// Returns the name of an operation of a batch.
pub(crate) fn name_of_operation(operation: &Operation) -> &'static CommandName {
    match operation {
        Operation::Get(_) | Operation::Watch(_) | Operation::Probe(..) => &GET,
        Operation::Put(..) => &PUT,
        Operation::Delete(..) => &DELETE,
        Operation::Run(_) => &PATCH,
    }
}

/// Returns the effect of an operation whose `outcome` has been converted to that of a read.
pub(crate) fn effect(operation: &Operation, outcome: &Outcome) -> Effect {
    let is_take = || {
        operation
            .program()
            .is_some_and(|program| program.has(Flags::DELETE))
    };
    let is_lookup = !operation.is_write() || is_take();
    match outcome {
        Outcome::Hit(_) if is_lookup => (Lookups::of(1, 1), "hit"),
        Outcome::Miss => (Lookups::of(is_lookup.into(), 0), "miss"),
        Outcome::Deleted { .. } => (Lookups::default(), "deleted"),
        Outcome::Ran {
            is_written: false, ..
        } => (Lookups::default(), "unchanged"),
        Outcome::Hit(_)
        | Outcome::Stored { .. }
        | Outcome::Ran { .. }
        | Outcome::Verdict(_)
        | Outcome::Watched(_)
        | Outcome::Probed(_)
        | Outcome::Acknowledged => (Lookups::default(), "stored"),
    }
}

fn failure(error: &ApiError) -> Failure<'_> {
    let cause = match error.status {
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => Some(Cause::Denied),
        StatusCode::PAYLOAD_TOO_LARGE
        | StatusCode::TOO_MANY_REQUESTS
        | StatusCode::NOT_IMPLEMENTED => Some(Cause::Refused),
        status => status.is_server_error().then_some(Cause::Failed),
    };
    Failure {
        code: error.code,
        message: &error.message,
        is_rejected: cause == Some(Cause::Denied),
        cause,
    }
}
