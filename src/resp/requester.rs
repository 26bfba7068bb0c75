//! Checks a client's permissions.

use std::sync::Arc;

use crate::commands::{Call, Error, Flags};
use crate::edge::{Denial, Edge, Principal, Tenant};
use crate::node::{Exec, Operation};
use crate::security::Right;
use crate::telemetry::Limit;
use crate::types::Key;

/// An authenticated client.
#[derive(Clone)]
pub(super) struct Requester {
    pub(super) edge: Edge,
    pub(super) principal: Principal,
    pub(super) tenant: Arc<Tenant>,
}

impl Requester {
    /// The name of the client's API key. Empty for an anonymous client.
    pub(super) fn tenant_name(&self) -> &str {
        self.principal.key_name().unwrap_or_default()
    }

    /// Checks the client's permissions for an operation.
    pub(super) fn check(&self, operation: &Operation) -> Result<(), Error> {
        match operation {
            Operation::Get(key) | Operation::Watch(key) | Operation::Probe(key, _) => {
                self.check_key(Right::Read, key)
            }
            Operation::Put(key, ..) | Operation::Delete(key, _) => {
                self.check_key(Right::Write, key)
            }
            Operation::Run(program) => {
                for call in program.calls() {
                    self.check_call(call)?;
                }
                Ok(())
            }
        }
    }

    /// A read-modify-write needs `read` as well as `write` permission, because its reply can reveal
    /// the key's value. A blind write, such as `SET XX`, needs only `write`.
    pub(super) fn check_call(&self, call: &Call) -> Result<(), Error> {
        let (flags, rights) = (
            call.flags(),
            [(Flags::WRITE, Right::Write), (Flags::READ, Right::Read)],
        );
        let needed = rights.into_iter().filter(|(flag, _)| flags.contains(*flag));
        for (_, right) in needed {
            for key in call.keys() {
                self.check_key(right, key)?;
            }
        }
        Ok(())
    }

    pub(super) fn check_key(&self, right: Right, key: &Key) -> Result<(), Error> {
        self.principal
            .check(right, key)
            .map_err(|denial| self.deny(&denial))
    }

    /// Records a permission failure in the metrics and converts it to an error.
    pub(super) fn deny(&self, denial: &Denial) -> Error {
        self.edge.node.metrics.refuse(Limit::Forbidden);
        denial.into()
    }

    /// Begins a list of the client's commands that run atomically.
    pub(super) fn exec(&self) -> Box<Exec> {
        let may_write = self.principal.check_any(Right::Write).is_ok();
        self.edge.node.exec(self.tenant.share.clone(), may_write)
    }
}
