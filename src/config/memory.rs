//! The memory that a node may use, and the parts for entries, for bodies and for the whole process.
//!
//! Reads the limits once, at the start. Invariant: a size that an operator chose fits into the available memory, or is refused.

use std::fmt;

use super::units::Size;
use super::{ConfigError, bad};
use crate::runtime::AvailableMemory;

const MIB: usize = 1 << 20;
/// A store of less than 1 MiB holds too little to be of use, and most of it would be bookkeeping.
pub(super) type MaxMemory = Size<MIB, { usize::MAX }>;
/// Default memory for entries where only the machine limits the process, because the machine runs other processes, too.
const ENTRIES_ON_MACHINE: usize = 256 * MIB;
/// Share of the available memory that entries may take by default, in percent.
const ENTRIES_PERCENT: usize = 67;
/// Bodies of requests may take the memory for entries divided by this, and responses as much again. [`BODIES`] has the minimum
/// and the maximum.
const BODIES_PART: usize = 12;
const BODIES: [usize; 2] = [4 * MIB, 256 * MIB];
/// A connection takes 17 to 39 KiB, the most under TLS once it has sent a head of 16 KiB, because the parser keeps its buffer. With one
/// connection for so much memory, all of them take an eighth of it.
const BYTES_PER_CONNECTION: usize = 256 << 10;
const CONNECTIONS: [usize; 2] = [64, 8192];
/// Long values are in memory in three roles: as request bodies, as responses, and on their way from other nodes. Each role takes
/// at most the memory for bodies and one longest value. The values that edits make take one longest value more.
const IN_HAND: usize = 3;
/// Memory that the process takes besides: 7 MiB at its start, the rest for connections.
const PROCESS_BYTES: usize = 16 * MIB;

/// The memory for entries, and where the number comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EntryMemory {
    /// The maximum for entries.
    pub bytes: usize,
    /// The maximum for the whole process.
    pub process_bytes: usize,
    /// `None` if an operator chose the size.
    derived_from: Option<AvailableMemory>,
}

/// The memory for entries: the value of `--max-memory`, or the default for the available memory.
pub(super) fn entries(available: AvailableMemory, given: Option<MaxMemory>) -> usize {
    given.map_or_else(|| entries_by_default(available).max(MIB), MaxMemory::bytes)
}

/// Works out what the whole process takes if entries may take `entries`.
///
/// # Errors
/// When `given`, the value of `--max-memory`, does not fit into the available memory, or a value of `--max-body-memory` does
/// not. The defaults were measured to fit, though not with all limits reached at once.
pub(super) fn process(
    available: AvailableMemory,
    entries: usize,
    given: Option<MaxMemory>,
    bodies: usize,
    longest_value: usize,
) -> Result<EntryMemory, ConfigError> {
    let in_hand = IN_HAND.saturating_mul(bodies.saturating_add(longest_value)).saturating_add(longest_value);
    let process_bytes = entries.saturating_add(in_hand).saturating_add(PROCESS_BYTES);
    if available.is_limited && process_bytes > available.bytes && bodies > self::bodies(entries) {
        let reason = format!(
            "does not fit: the whole process may take {}MiB then, and {available}; without the flag it is {}MiB",
            process_bytes / MIB,
            self::bodies(entries) / MIB
        );
        return Err(bad("max-body-memory", &format!("{}MiB", bodies / MIB), reason));
    }
    let Some(given) = given else {
        let process_bytes =
            if available.is_limited { process_bytes.min(available.bytes) } else { process_bytes };
        return Ok(EntryMemory { bytes: entries, process_bytes, derived_from: Some(available) });
    };
    if available.is_limited && process_bytes > available.bytes && entries > entries_by_default(available) {
        let reason = format!(
            "does not fit: the whole process may take {}MiB then, and {available}; without the flag entries may take {}MiB, and more \
             with a lower --max-value-size or --max-body-memory",
            process_bytes / MIB,
            entries_by_default(available) / MIB
        );
        return Err(bad("max-memory", &given.to_string(), reason));
    }
    Ok(EntryMemory { bytes: entries, process_bytes, derived_from: None })
}

fn entries_by_default(available: AvailableMemory) -> usize {
    let besides = PROCESS_BYTES + available.bytes / BODIES_PART;
    let part = (available.bytes / 100 * ENTRIES_PERCENT).min(available.bytes.saturating_sub(besides));
    if available.is_limited { part } else { part.min(ENTRIES_ON_MACHINE) }
}

/// The maximum for long request bodies, and again for responses, with so many bytes of entries.
pub(super) fn bodies(entries: usize) -> usize {
    (entries / BODIES_PART).clamp(BODIES[0], BODIES[1])
}

/// The number of connections that clients may have open by default.
pub(super) fn connections(available: AvailableMemory) -> usize {
    (available.bytes / BYTES_PER_CONNECTION).clamp(CONNECTIONS[0], CONNECTIONS[1])
}

impl fmt::Display for EntryMemory {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [entries, process] = [self.bytes, self.process_bytes].map(|bytes| bytes / MIB);
        write!(out, "entries may take {entries}MiB of memory, the whole process {process}MiB")?;
        self.derived_from.map_or(Ok(()), |available| write!(out, ", as {available}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn container(mib: usize) -> AvailableMemory {
        AvailableMemory { bytes: mib * MIB, is_limited: true }
    }

    /// The MiB that entries and the process take, with values of at most 8 MiB.
    fn memory(available: AvailableMemory, given: Option<&str>) -> Result<[usize; 2], String> {
        let given = given.map(|text| text.parse().unwrap());
        let bytes = entries(available, given);
        let memory = process(available, bytes, given, bodies(bytes), 8 * MIB);
        memory
            .map(|all| [all.bytes, all.process_bytes].map(|bytes| bytes / MIB))
            .map_err(|error| error.to_string())
    }

    #[test]
    fn entries_take_most_of_a_container_and_a_bounded_part_of_a_machine() {
        let machine = |mib: usize| AvailableMemory { is_limited: false, ..container(mib) };
        assert_eq!(memory(container(128), None), Ok([85, 128]));
        assert_eq!(memory(container(4096), None), Ok([2744, 3478]));
        assert_eq!(memory(container(64), None), Ok([42, 64]), "the rest is for the process itself");
        assert_eq!(memory(container(8), None), Ok([1, 8]));
        assert_eq!(memory(machine(24 << 10), None), Ok([256, 367]));
        assert_eq!(memory(machine(256), None), Ok([171, 262]));
        assert_eq!([1, 85, 4096].map(|mib| bodies(mib * MIB) / MIB), [4, 7, 256]);
        assert_eq!([8, 128, 512, 4096].map(|mib| connections(container(mib))), [64, 512, 2048, 8192]);
    }

    #[test]
    fn memory_for_bodies_that_cannot_fit_is_refused() {
        let all = |available: AvailableMemory, bodies| process(available, 85 * MIB, None, bodies, 8 * MIB);
        let refused = all(container(128), 100 << 30).unwrap_err().to_string();
        assert!(
            refused.starts_with("--max-body-memory \"102400MiB\"") && refused.ends_with("it is 7MiB"),
            "{refused}"
        );
        assert!(all(container(128), usize::MAX).is_err(), "no overflow");
        assert!(all(container(4096), 100 * MIB).is_ok());
    }

    #[test]
    fn what_cannot_fit_is_refused_with_what_would() {
        assert_eq!(memory(container(128), Some("85MiB")), Ok([85, 154]), "no more than without the flag");
        assert_eq!(memory(container(1024), Some("700MiB")), Ok([700, 922]));
        assert_eq!(
            memory(AvailableMemory { is_limited: false, ..container(128) }, Some("1GiB")),
            Ok([1024, 1327])
        );
        assert_eq!(
            memory(container(128), Some("100MiB")).unwrap_err(),
            "--max-memory \"100MiB\": does not fit: the whole process may take 172MiB then, and the container allows 128MiB; without \
             the flag entries may take 85MiB, and more with a lower --max-value-size or --max-body-memory"
        );
    }
}
