//! Checks a client's permissions, and executes the operations of its multi-step commands.

use std::sync::Arc;

use super::batch::{Executed, check_results};
use crate::commands::{Call, Error, Flags, Reply};
use crate::edge::{Denial, Edge, Principal, Tenant};
use crate::node::{NodeError, Operation};
use crate::pubsub::Message;
use crate::security::Right;
use crate::telemetry::Limit;
use crate::types::Key;

/// Maximum number of operations in flight per connection.
pub(super) const OPERATIONS_MAX: usize = 256;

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
            Operation::Get(key) => self.check_key(Right::Read, key),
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

    fn check_key(&self, right: Right, key: &Key) -> Result<(), Error> {
        self.principal
            .check(right, key)
            .map_err(|denial| self.deny(&denial))
    }

    /// Records a permission failure in the metrics and converts it to an error.
    pub(super) fn deny(&self, denial: &Denial) -> Error {
        self.edge.node.metrics.refuse(Limit::Forbidden);
        denial.into()
    }

    /// Checks the client's permissions for `operations`, then executes them and returns their
    /// replies. Fails if any operation fails.
    pub(super) async fn execute(&self, operations: Vec<Operation>) -> Result<Vec<Reply>, Error> {
        for operation in &operations {
            self.check(operation)?;
        }
        let Executed { results, .. } =
            Executed::execute(&self.edge, &self.tenant, &operations).await;
        check_results(&self.edge, operations.iter().zip(&results))?;
        results
            .into_iter()
            .flatten()
            .flatten()
            .map(Reply::into_result)
            .collect()
    }

    /// Publishes a message that has already been authorized.
    pub(super) async fn publish(&self, message: Message) -> Result<Reply, Error> {
        receivers(
            &mut self
                .tenant
                .publish(&self.edge.node, &[message])
                .await
                .into_iter(),
        )
    }
}

/// Converts the next result of [`Tenant::publish`] to a reply.
pub(super) fn receivers(
    results: &mut impl Iterator<Item = Result<usize, NodeError>>,
) -> Result<Reply, Error> {
    Ok(Reply::count(
        results.next().expect("each message should have a result")?,
    ))
}
