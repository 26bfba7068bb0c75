//! Formats numbers and names for people, in the same way for every command and finding.

use crate::types::Database;

/// The remedy for any wait for other nodes, after a clause that names them.
pub(crate) const START_OR_FORCE: &str =
    "start them, or run `shoal force` if they are gone for good";

/// Formats a size, such as `1.5 MiB`.
pub(crate) fn size(bytes: f64) -> String {
    let units = [(40, "TiB"), (30, "GiB"), (20, "MiB"), (10, "KiB")];
    match units
        .map(|(bits, unit)| (bytes / 2_f64.powi(bits), unit))
        .iter()
        .find(|(count, _)| *count >= 1.0)
    {
        Some((count, unit)) => format!("{count:.1} {unit}"),
        None => format!("{bytes} B"),
    }
}

/// Formats a duration, such as `0.25 ms`. NaN is `-`.
pub(crate) fn duration(seconds: f64) -> String {
    match seconds {
        ..0.01 => format!("{:.2} ms", seconds * 1e3),
        0.01..1.0 => format!("{:.0} ms", seconds * 1e3),
        1.0..120.0 => format!("{seconds:.1} s"),
        120.0..7200.0 => format!("{:.0} min", seconds / 60.0),
        7200.0.. => format!("{:.0} h", seconds / 3600.0),
        _ => "-".into(),
    }
}

/// Formats a ratio, such as `25.0 %`. NaN is `-`.
pub(crate) fn percent(ratio: f64) -> String {
    if ratio.is_finite() {
        format!("{:.1} %", 100.0 * ratio)
    } else {
        "-".into()
    }
}

/// Formats the labels of a command, such as `CLIENT LIST` or `GET (http)`.
pub(crate) fn command(protocol: &str, name: &str) -> String {
    let name = name.to_ascii_uppercase().replace('|', " ");
    if protocol == "redis" {
        name
    } else {
        format!("{name} ({protocol})")
    }
}

/// Formats a stored key or prefix, with its Redis database unless that is 0.
pub(crate) fn key(stored: &str) -> String {
    let database = Database::of(stored.as_bytes());
    match &stored[database.prefix().len()..] {
        name if database == Database::default() => name.into(),
        name => format!("{name} (database {database})"),
    }
}

/// Formats a number with its noun, such as `1 key` or `2 keys`.
pub(crate) fn count(amount: u64, noun: &str) -> String {
    format!("{amount} {noun}{}", if amount == 1 { "" } else { "s" })
}

/// Lists node IDs, such as `n1, n2`.
pub(crate) fn names(nodes: impl IntoIterator<Item = impl ToString>) -> String {
    Vec::from_iter(nodes.into_iter().map(|node| node.to_string())).join(", ")
}

/// Translates a member's `status` in the API to the word that the console and the docs use.
pub(crate) fn status(status: &str, is_excluded: bool) -> &str {
    match status {
        "unhealthy" => "dead",
        _ if is_excluded => "excluded",
        other => other,
    }
}

/// Explains the `cause` of lost keys in the API.
pub(crate) fn loss(cause: &str) -> &str {
    match cause {
        "replicas" => "no replica was reachable",
        "transaction" => "the outcome of a transaction was lost",
        other => other,
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn key_is_named_with_its_database() {
        assert_eq!(["a", "\u{0}3\0a"].map(super::key), ["a", "a (database 3)"]);
    }
}
