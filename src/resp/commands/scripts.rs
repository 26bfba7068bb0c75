//! `EVAL`, `EVALSHA`, their read-only forms, and `SCRIPT`. [`Eval`] executes a script.
//!
//! Invariant: each API key has its own scripts.

use super::{Call, Plan, Planned, reply};
use crate::commands::{Argument, Error, Invocation, Reply, Rights};
use crate::lua::sha1;
use crate::node::{Eval, NodeError};
use crate::resp::reply::RespVersion;
use crate::scripts::{Script, ScriptRequest};
use crate::security::Right;
use crate::types::splitmix;

/// The maximum number of hashes in `SCRIPT EXISTS`. Each unknown one is a request to all members.
const HASHES_MAX: usize = 1024;

/// `EVAL script number-of-keys keys… arguments…`, and the same with a hash in place of the script.
pub(super) fn eval(call: &mut Call<'_, '_>) -> Planned {
    let keys = usize::try_from(call.integer(2)?)
        .map_err(|_| Error::new("Number of keys can't be negative"))?;
    if keys > call.len() - 3 {
        return Err(Error::new(
            "Number of keys can't be greater than number of args",
        ));
    }

    let argument = |index| Argument(call.value(index));
    let invocation = Invocation {
        source: call.value(1),
        keys: (3..3 + keys).map(argument).collect(),
        arguments: (3 + keys..call.len()).map(argument).collect(),
        database: call.session.database,
        is_resp3: call.session.resp_version == RespVersion::Resp3,
        is_read_only: call.spec.name.ends_with("_ro"),
        seed: splitmix::mix(
            call.session
                .shared
                .edge
                .node
                .scripts
                .reserve_times(1)
                .take_us(),
        ) as u32,
        rights: rights(call)?,
    };

    let client = Box::new(call.session.detach()?);
    let sha = call
        .spec
        .name
        .starts_with("evalsha")
        .then(|| call.keyword(1));
    Ok(Plan::Eval(Box::new(Eval::new(client, invocation, sha))))
}

pub(super) fn script(call: &mut Call<'_, '_>) -> Planned {
    let (requester, Rights { tenant, .. }) = (call.requester()?, rights(call)?);
    let node = requester.edge.node.clone();
    let share = requester.tenant.share.clone();

    match (&*call.keyword(1), call.len(), &*call.keyword(2)) {
        ("load", 3, _) => {
            let script = Script::new(tenant, true, call.value(2));
            Plan::sequential(async move {
                let _admitted = share.begin_scripts(1, node.deadline()).await?;
                let (scripts, own) = (node.scripts.clone(), script.clone());
                let check = move || {
                    let mut vm = scripts.engine().vm(&own.tenant);
                    let checked = vm.check(&own.source);
                    scripts.engine().release(&own.tenant, vm);
                    checked.map(|()| sha1(&own.source))
                };
                let checked = node
                    .scripts
                    .engine()
                    .run(&script.tenant, node.deadline(), check);
                let sha = checked.await.map_err(NodeError::from)??;
                node.scripts.broadcast(ScriptRequest::Store(script)).await;
                Ok(Reply::bulk(sha))
            })
        }
        ("exists", length, _) if length > 2 + HASHES_MAX => Err(Error::too_large(format!(
            "too many hashes: limit is {HASHES_MAX}"
        ))),
        ("exists", 3.., _) => {
            let hashes: Vec<String> = (2..call.len()).map(|index| call.keyword(index)).collect();
            Plan::sequential(async move {
                let _admitted = share.begin_scripts(1, node.deadline()).await?;
                let mut found = Vec::new();
                for sha in hashes {
                    found.push(node.scripts.find(&tenant, &sha).await.is_some().into());
                }
                Ok(Reply::Array(found))
            })
        }
        ("flush", 2, _) | ("flush", 3, "sync" | "async") => Plan::sequential(async move {
            let _admitted = share.begin_scripts(1, node.deadline()).await?;
            node.scripts.broadcast(ScriptRequest::Flush(tenant)).await;
            Ok(Reply::OK)
        }),
        ("flush", ..) => Err(Error::new("SCRIPT FLUSH only support SYNC|ASYNC option")),
        // A script never blocks the node.
        ("kill", 2, _) => Err(Error::from_static(
            "NOTBUSY",
            "No scripts in execution right now.",
        )),
        _ => Err(call.unknown_subcommand()),
    }
}

/// Implements `FUNCTION`. Accepts `FUNCTION FLUSH` as a no-op, because the test suites of client
/// libraries call it during setup. Rejects all other subcommands.
pub(super) fn function(call: &mut Call<'_, '_>) -> Planned {
    if call.keyword(1) == "flush" {
        reply(Reply::OK)
    } else {
        Err(Error::unsupported("shoal has no functions; use EVAL"))
    }
}

/// Returns the client's rights. A client that may neither read nor write may not use scripts.
fn rights(call: &Call<'_, '_>) -> Result<Rights, Error> {
    let requester = call.session.requester()?;
    let [read, write] =
        [Right::Read, Right::Write].map(|right| requester.principal.check_any(right));
    if let (Err(denial), Err(_)) = (&read, &write) {
        return Err(requester.deny(denial));
    }
    Ok(Rights {
        tenant: requester.tenant_name().into(),
        may_read: read.is_ok(),
        may_write: write.is_ok(),
        prefixes: requester.principal.prefixes().to_vec(),
    })
}
