//! Computes a node's memory budgets for entries, request bodies and the whole process.
//!
//! Invariant: raising `--max-memory` or `--max-body-memory` above
//! its default is an error if the process could then exceed the container's memory limit.

use std::fmt;

use super::units::Size;
use super::{ConfigError, invalid_flag};
use crate::edge::CONNECTION_BYTES;
use crate::runtime::AvailableMemory;
use crate::scripts::{heap_bytes_max, script_memory_bytes};
use crate::store::BufferLimits;

const MIB: usize = 1 << 20;
/// The value of `--max-memory`. The minimum is 1 MiB, because overhead would take up most of a
/// smaller store.
pub(super) type MaxMemory = Size<MIB, { usize::MAX }>;
/// The default memory limit for entries when there is no container memory limit. The value is low
/// because the node may share the host with other processes.
const ENTRY_BYTES_WITHOUT_LIMIT: usize = 256 * MIB;
/// Default percentage of the available memory to use for entries.
const ENTRIES_PERCENT: usize = 67;
/// By default, requests and responses may use 1/6 as much memory as cache entries, clamped to
/// [`BODY_MEMORY_RANGE`].
const BODY_MEMORY_DIVISOR: usize = 6;
const BODY_MEMORY_RANGE: [usize; 2] = [8 * MIB, 384 * MIB];
/// By default, a value may take 1/64 of the available memory, clamped to [`VALUE_RANGE`]. The
/// process needs room for four.
const VALUE_DIVISOR: usize = 64;
const VALUE_RANGE: [usize; 2] = [MIB, 8 * MIB];

/// The default connection limit allows one connection per this many bytes of available memory.
///
/// A connection uses from 17 KiB up to 39 KiB (with TLS and 16 KiB of headers). At the default
/// limit, connections therefore use at most about 30% of the available memory.
const BYTES_PER_CONNECTION: usize = 128 << 10;
const CONNECTIONS_RANGE: [usize; 2] = [64, 8192];
/// Frames from other nodes get half as much memory as `--max-body-memory`, but at most this much,
/// which is what a link can queue.
const TRANSFER_BYTES_MAX: usize = 64 * MIB;
/// How often `--max-body-memory` can be taken outside the budget: by a request that is being
/// received, by a transaction, and by the working memory of commands.
const LARGE_REQUESTS: usize = 3;
/// What the budgets of a container set aside for the process itself. If it needs more, the kernel
/// reclaims pages of the executable, and the store evicts entries.
const CONTAINER_OVERHEAD_BYTES: usize = 16 * MIB;
/// The resident memory of an empty node, of which the executable is almost half.
const HOST_OVERHEAD_BYTES: usize = 36 * MIB;

/// The memory limits for entries and for the process, and how they were derived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EntryMemory {
    /// The memory limit for entries, in bytes.
    pub bytes: usize,
    /// The maximum memory use of the whole process, in bytes, apart from connections and large requests.
    pub process_bytes: usize,
    /// The part of it that scripts may take.
    script_bytes: usize,
    /// What large requests can add. In a container, they and connections evict entries instead.
    large_request_bytes: Option<usize>,
    /// The available memory from which `bytes` was derived, or `None` if `bytes` comes from
    /// `--max-memory`.
    derived_from: Option<AvailableMemory>,
}

/// The memory limits that were given as flags. The others follow the available memory.
#[derive(Clone, Copy, Debug)]
pub struct MemoryFlags {
    pub(super) entries: Option<MaxMemory>,
    pub(super) body_bytes: Option<usize>,
    pub(super) value_bytes_max: usize,
}

/// How a node divides its memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryLimits {
    /// The value of `--max-memory`.
    pub entry_bytes: usize,
    /// The value of `--max-body-memory`.
    pub body_bytes: usize,
    /// The limits for frames from other nodes and for copies of values.
    pub buffers: BufferLimits,
}

impl MemoryFlags {
    /// Returns the limits for the `available` memory.
    #[must_use]
    pub fn resolve(self, available: AvailableMemory) -> MemoryLimits {
        let entry_bytes = entries(available, self.entries);
        let body_bytes = self
            .body_bytes
            .unwrap_or_else(|| bodies(available, self.entries));

        let others = without_buffers(available, entry_bytes, body_bytes, self.value_bytes_max);
        let spare = if available.is_limited {
            available.bytes.saturating_sub(others)
        } else {
            usize::MAX
        };
        let wanted = buffers(body_bytes, self.value_bytes_max);
        let allowance_bytes = spare.clamp(self.value_bytes_max, wanted);

        let container_bytes = available.is_limited.then_some(available.bytes);
        let buffers = BufferLimits {
            allowance_bytes,
            evictable_bytes: wanted - allowance_bytes,
            container_bytes,
        };
        MemoryLimits {
            entry_bytes,
            body_bytes,
            buffers,
        }
    }
}

/// Returns [`BufferLimits::allowance_bytes`] if memory is not scarce. It always covers one value
/// and its copy.
fn buffers(bodies: usize, value_bytes_max: usize) -> usize {
    value_bytes_max
        .saturating_mul(2)
        .saturating_add((bodies / 2).min(TRANSFER_BYTES_MAX))
}

/// Returns the maximum memory use of the process, apart from [`buffers`].
fn without_buffers(
    available: AvailableMemory,
    entries: usize,
    bodies: usize,
    value_bytes_max: usize,
) -> usize {
    let overhead = if available.is_limited {
        CONTAINER_OVERHEAD_BYTES
    } else {
        HOST_OVERHEAD_BYTES
    };
    // One request and one response can be in flight outside `--max-body-memory`.
    let overdrafts = value_bytes_max.saturating_mul(2);
    let scripts = script_memory_bytes(heap_bytes_max(entries, bodies));
    [entries, bodies, overdrafts, scripts]
        .into_iter()
        .fold(overhead, usize::saturating_add)
}

/// Returns the memory limit for entries: `--max-memory` if it is set, otherwise a default derived
/// from the available memory.
fn entries(available: AvailableMemory, given: Option<MaxMemory>) -> usize {
    given.map_or_else(|| default_entry_bytes(available).max(MIB), MaxMemory::bytes)
}

/// Computes the maximum memory use of the process. `entries` is the memory limit for entries, in
/// bytes. `given` is the value of `--max-memory`, if set.
///
/// # Errors
/// Fails if `--max-memory` or `--max-body-memory` is above its default and the process could exceed
/// the container's memory limit.
///
/// The default values are always accepted. In theory, they can exceed the container's limit if all
/// memory budgets are full at once. This worst case is untested.
pub(super) fn process(
    available: AvailableMemory,
    entries: usize,
    given: Option<MaxMemory>,
    bodies: usize,
    max_value_bytes: usize,
) -> Result<EntryMemory, ConfigError> {
    let process_bytes = without_buffers(available, entries, bodies, max_value_bytes)
        .saturating_add(buffers(bodies, max_value_bytes));

    if available.is_limited
        && process_bytes > available.bytes
        && bodies > self::bodies(available, given)
    {
        let reason = format!(
            "too large for the available memory ({available}): the process could use up to {}MiB; the \
             default is {}MiB",
            process_bytes / MIB,
            self::bodies(available, given) / MIB
        );
        return Err(invalid_flag(
            "max-body-memory",
            &format!("{}MiB", bodies / MIB),
            reason,
        ));
    }

    let script_bytes = script_memory_bytes(heap_bytes_max(entries, bodies));
    let large_request_bytes =
        (!available.is_limited).then(|| bodies.saturating_mul(LARGE_REQUESTS));
    let Some(given) = given else {
        let process_bytes = if available.is_limited {
            process_bytes.min(available.bytes)
        } else {
            process_bytes
        };
        return Ok(EntryMemory {
            bytes: entries,
            process_bytes,
            script_bytes,
            large_request_bytes,
            derived_from: Some(available),
        });
    };

    if available.is_limited
        && process_bytes > available.bytes
        && entries > default_entry_bytes(available)
    {
        let reason = format!(
            "too large for the available memory ({available}): the process could use up to {}MiB. Use the \
             default of {}MiB, or lower --max-value-size or --max-body-memory",
            process_bytes / MIB,
            default_entry_bytes(available) / MIB
        );
        return Err(invalid_flag("max-memory", &given.to_string(), reason));
    }

    Ok(EntryMemory {
        bytes: entries,
        process_bytes,
        script_bytes,
        large_request_bytes,
        derived_from: None,
    })
}

fn default_entry_bytes(available: AvailableMemory) -> usize {
    let overhead = CONTAINER_OVERHEAD_BYTES + available.bytes / (2 * BODY_MEMORY_DIVISOR);
    let part =
        (available.bytes / 100 * ENTRIES_PERCENT).min(available.bytes.saturating_sub(overhead));
    if available.is_limited {
        part
    } else {
        part.min(ENTRY_BYTES_WITHOUT_LIMIT)
    }
}

/// Returns the default value of `--max-body-memory`. `given` is the value of `--max-memory`, if
/// set.
///
/// Without it, the result follows the available memory even where the entries do not. Requests hold
/// memory only briefly, and bulk jobs need a lot of it.
fn bodies(available: AvailableMemory, given: Option<MaxMemory>) -> usize {
    let entries = entries(
        AvailableMemory {
            is_limited: true,
            ..available
        },
        given,
    );
    (entries / BODY_MEMORY_DIVISOR).clamp(BODY_MEMORY_RANGE[0], BODY_MEMORY_RANGE[1])
}

/// Returns the default value of `--max-value-size`. It is rounded up to a power of two, so that
/// similar nodes agree.
pub(super) fn value_bytes(available: AvailableMemory) -> usize {
    (available.bytes / VALUE_DIVISOR)
        .clamp(VALUE_RANGE[0], VALUE_RANGE[1])
        .next_power_of_two()
}

/// Returns the default value of `--max-connections`.
pub(super) fn connections(available: AvailableMemory) -> usize {
    (available.bytes / BYTES_PER_CONNECTION).clamp(CONNECTIONS_RANGE[0], CONNECTIONS_RANGE[1])
}

impl fmt::Display for EntryMemory {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [entries, scripts, process] =
            [self.bytes, self.script_bytes, self.process_bytes].map(|bytes| bytes / MIB);
        write!(out, "entries {entries}MiB, whole process {process}MiB")?;
        // A container's limit can cap the total, which is then not a sum.
        if self
            .derived_from
            .is_none_or(|available| available.bytes != self.process_bytes)
        {
            write!(out, " including scripts {scripts}MiB")?;
        }
        if let Some(available) = self.derived_from {
            write!(out, " (default, because {available})")?;
        }
        if let Some(bytes) = self.large_request_bytes {
            let (connection, requests) = (CONNECTION_BYTES >> 10, bytes / MIB);
            write!(
                out,
                "; each connection can add {connection}KiB, and large requests briefly {requests}MiB"
            )?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn container(mib: usize) -> AvailableMemory {
        AvailableMemory {
            bytes: mib * MIB,
            is_limited: true,
        }
    }

    /// Returns the memory limits for entries and for the process, in MiB, with
    /// `--max-value-size 8MiB`.
    fn memory(available: AvailableMemory, given: Option<&str>) -> Result<[usize; 2], String> {
        let given = given.map(|text| text.parse().unwrap());
        let bytes = entries(available, given);
        let memory = process(available, bytes, given, bodies(available, given), 8 * MIB);
        memory
            .map(|all| [all.bytes, all.process_bytes].map(|bytes| bytes / MIB))
            .map_err(|error| error.to_string())
    }

    #[test]
    fn default_value_size_follows_the_memory() {
        assert_eq!(
            [32, 100, 128, 256, 512, 4096].map(|mib| value_bytes(container(mib)) / MIB),
            [1, 2, 2, 4, 8, 8]
        );
    }

    #[test]
    fn default_is_most_of_a_container_but_capped_on_a_host() {
        let machine = |mib: usize| AvailableMemory {
            is_limited: false,
            ..container(mib)
        };

        assert_eq!(memory(container(128), None), Ok([85, 128]));
        assert_eq!(memory(container(4096), None), Ok([2744, 3502]));
        assert_eq!(
            memory(container(64), None),
            Ok([42, 64]),
            "the rest is process overhead"
        );
        assert_eq!(memory(container(8), None), Ok([1, 8]));

        assert_eq!(memory(machine(24 << 10), None), Ok([256, 1034]));
        assert_eq!(memory(machine(256), None), Ok([171, 320]));

        assert_eq!(
            [8, 128, 4096].map(|mib| bodies(container(mib), None) / MIB),
            [8, 14, 384]
        );
        assert_eq!(
            [8, 128, 512, 4096].map(|mib| connections(container(mib))),
            [64, 1024, 4096, 8192]
        );
    }

    #[test]
    fn buffers_get_less_memory_in_a_small_container() {
        let flags = MemoryFlags {
            entries: None,
            body_bytes: None,
            value_bytes_max: 8 * MIB,
        };
        let limits = [128, 512, 4096].map(|mib| flags.resolve(container(mib)));
        assert_eq!(
            limits.map(|limits| limits.buffers.allowance_bytes / MIB),
            [8, 35, 80]
        );
        assert_eq!(
            limits.map(|limits| limits.buffers.evictable_bytes / MIB),
            [15, 8, 0]
        );
    }

    #[test]
    fn oversized_body_memory_is_rejected() {
        let all = |available: AvailableMemory, bodies| {
            process(available, 85 * MIB, None, bodies, 8 * MIB)
        };
        let error = all(container(128), 100 << 30).unwrap_err().to_string();
        assert!(
            error.starts_with("--max-body-memory \"102400MiB\"")
                && error.ends_with("the default is 14MiB"),
            "{error}"
        );
        assert!(
            all(container(128), usize::MAX).is_err(),
            "the sum should not overflow"
        );
        assert!(all(container(4096), 100 * MIB).is_ok());
    }

    #[test]
    fn oversized_max_memory_error_suggests_the_default() {
        assert_eq!(
            memory(container(128), Some("85MiB")),
            Ok([85, 181]),
            "a value up to the default is always accepted"
        );
        assert_eq!(memory(container(1024), Some("700MiB")), Ok([700, 1006]));
        assert_eq!(
            memory(
                AvailableMemory {
                    is_limited: false,
                    ..container(128)
                },
                Some("1GiB")
            ),
            Ok([1024, 1446])
        );

        assert_eq!(
            memory(container(128), Some("100MiB")).unwrap_err(),
            "--max-memory \"100MiB\": too large for the available memory (the container allows 128MiB): the \
             process could use up to 203MiB. Use the default of 85MiB, or lower --max-value-size or \
             --max-body-memory"
        );
    }
}
