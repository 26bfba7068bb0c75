//! The names under which commands are counted.
//!
//! Invariant: the set of names is fixed. All unknown commands share one.

use std::collections::HashMap;
use std::sync::LazyLock;

use smallvec::SmallVec;

use super::{Class, Spec, TABLE, UNSUPPORTED};
use crate::resp::parser::Command;
use crate::telemetry::{Access, CommandName};

/// The name of all unknown commands.
pub(crate) const OTHER: &str = "other";
pub(crate) static GET: LazyLock<&CommandName> = LazyLock::new(|| find(b"get"));

/// The subcommands that are counted separately, as in Redis. The others count as their command.
const SUBCOMMANDS: &str = "client|caching client|getname client|getredir client|id client|info client|kill client|list client|no-evict \
    client|no-touch client|reply client|setinfo client|setname client|tracking client|trackinginfo \
    cluster|countkeysinslot cluster|info \
    cluster|keyslot cluster|links cluster|myid cluster|nodes cluster|shards cluster|slots command|count command|docs \
    command|getkeys command|info command|list config|get config|resetstat config|set function|flush function|load \
    latency|histogram latency|latest memory|stats memory|usage object|encoding object|freq object|idletime \
    object|refcount pubsub|channels pubsub|numpat pubsub|numsub pubsub|shardchannels pubsub|shardnumsub \
    script|exists script|flush script|kill script|load slowlog|get slowlog|len slowlog|reset xinfo|stream";
/// More than the length of any name.
const NAME_BYTES_MAX: usize = 32;

/// Starts with the rows of the command table, in their order.
static NAMES: LazyLock<Vec<CommandName>> = LazyLock::new(|| {
    let lists = UNSUPPORTED
        .iter()
        .map(|(names, _)| *names)
        .chain([SUBCOMMANDS, OTHER]);
    let others = lists
        .flat_map(|names| names.split(' '))
        .map(|name| (name, Access::Other));
    let all = TABLE
        .iter()
        .map(|spec| (spec.name, access(spec)))
        .chain(others);
    all.enumerate()
        .map(|(index, (name, access))| CommandName {
            index,
            name,
            access,
        })
        .collect()
});

static BY_NAME: LazyLock<HashMap<&[u8], &CommandName>> = LazyLock::new(|| {
    NAMES
        .iter()
        .map(|command| (command.name.as_bytes(), command))
        .collect()
});

/// Returns the name of `command`, whose row in the table is `spec`.
pub(crate) fn of(spec: Option<&Spec>, command: &Command) -> &'static CommandName {
    let Some(spec) = spec else {
        return find(command.get(0));
    };
    let subcommand = spec
        .has_subcommands
        .then(|| lookup(&[spec.name.as_bytes(), b"|", command.get(1)]));
    subcommand.flatten().unwrap_or(&NAMES[spec.index])
}

/// Looks up a name, ignoring case.
pub(crate) fn find(name: &[u8]) -> &'static CommandName {
    lookup(&[name]).unwrap_or_else(|| BY_NAME[OTHER.as_bytes()])
}

pub(super) fn has_subcommands(command: &str) -> bool {
    SUBCOMMANDS
        .split(' ')
        .any(|name| name.split('|').next() == Some(command))
}

fn lookup(parts: &[&[u8]]) -> Option<&'static CommandName> {
    let name: SmallVec<u8, NAME_BYTES_MAX> = parts
        .iter()
        .copied()
        .flatten()
        .take(NAME_BYTES_MAX)
        .map(u8::to_ascii_lowercase)
        .collect();
    BY_NAME.get(&name[..]).copied()
}

fn access(spec: &Spec) -> Access {
    let uses_keys = spec.data.is_some()
        || ["scan", "keys", "randomkey", "flushdb", "flushall"].contains(&spec.name);
    match spec.class {
        Class::Read if uses_keys => Access::Read,
        Class::Write if uses_keys => Access::Write,
        _ => Access::Other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::telemetry::{Metrics, Protocol};
    use crate::types::NodeId;

    #[test]
    fn each_name_has_its_own_statistics() {
        let metrics = Metrics::new(&NodeId::parse("test").unwrap());
        for command in &*NAMES {
            let found = find(command.name.to_uppercase().as_bytes());
            assert_eq!(metrics.commands.of(Protocol::Redis, found).command, command);
        }
    }
}
