//! Glob patterns for `KEYS` and `SCAN`: `*`, `?`, character classes such as `[^a-c]`, and backslash
//! escapes.
//!
//! Invariant: matching takes O(pattern length × key length) time, because it only backtracks to the
//! most recent `*`.

/// Maximum pattern length. It bounds the time that one key takes.
pub const BYTES_MAX: usize = 2048;

/// Returns the pattern's literal prefix. Every matching key starts with this prefix.
pub fn prefix(pattern: &[u8]) -> &[u8] {
    pattern
        .split(|byte| b"*?[\\".contains(byte))
        .next()
        .unwrap_or_default()
}

/// Whether the pattern matches the entire key.
pub fn matches(pattern: &[u8], key: &[u8]) -> bool {
    matches_within(pattern, key, &mut { usize::MAX }) == Some(true)
}

/// Like [`matches()`], but subtracts about one of `steps` for each byte of the pattern that it
/// reads. Returns `None` if they run out.
pub fn matches_within(mut pattern: &[u8], mut key: &[u8], steps: &mut usize) -> Option<bool> {
    // The backtracking point: the rest of the pattern after the last `*`, and the rest of the key.
    // After a mismatch, the `*` consumes one more byte of the key and matching resumes from here.
    let mut star = None;
    loop {
        // A class can reach to the end of the pattern.
        *steps = steps.checked_sub(if pattern.starts_with(b"[") {
            pattern.len()
        } else {
            1
        })?;

        if pattern == b"*" {
            return Some(true);
        }
        if let [b'*', rest @ ..] = pattern {
            (pattern, star) = (rest, Some((rest, key)));
            continue;
        }

        let Some((byte, key_rest)) = key.split_first() else {
            return Some(pattern.is_empty());
        };
        match (step(pattern, *byte), star) {
            (Some(rest), _) => (pattern, key) = (rest, key_rest),
            (None, Some((after, [_, shorter @ ..]))) => {
                (pattern, key, star) = (after, shorter, Some((after, shorter)));
            }
            (None, _) => return Some(false),
        }
    }
}

/// Matches the pattern's first element against `byte`. On a match, returns the rest of the pattern.
fn step(pattern: &[u8], byte: u8) -> Option<&[u8]> {
    match pattern {
        [] => None,
        [b'?', rest @ ..] => Some(rest),
        [b'[', b'^', class @ ..] => Some(in_class(class, byte))
            .filter(|(is_in, _)| !is_in)
            .map(|(_, rest)| rest),
        [b'[', class @ ..] => Some(in_class(class, byte))
            .filter(|(is_in, _)| *is_in)
            .map(|(_, rest)| rest),
        [b'\\', literal, rest @ ..] | [literal, rest @ ..] => (*literal == byte).then_some(rest),
    }
}

/// Matches `byte` against a character class. Returns whether it matched, and the rest of the
/// pattern after the class.
fn in_class(mut class: &[u8], byte: u8) -> (bool, &[u8]) {
    let mut is_in = false;
    loop {
        let (from, to, rest) = match class {
            [] => return (is_in, class),
            [b']', rest @ ..] => return (is_in, rest),
            [b'\\', literal, rest @ ..] => (literal, literal, rest),
            [start, b'-', end, rest @ ..] => (start.min(end), start.max(end), rest),
            [literal, rest @ ..] => (literal, literal, rest),
        };
        is_in |= (from..=to).contains(&&byte);
        class = rest;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pattern_must_match_the_entire_key() {
        for (pattern, matching, other) in [
            ("*", "", None),
            ("u?er:*", "user:", Some("usr:7")),
            ("*a*b", "xaxbab", Some("xaxba")),
            ("[a-c][^a-c]", "bd", Some("bb")),
            ("[c-a\\]]", "]", Some("d")),
            ("a\\*", "a*", Some("ab")),
        ] {
            assert!(
                matches(pattern.as_bytes(), matching.as_bytes()),
                "{pattern}"
            );
            assert!(
                !other.is_some_and(|other| matches(pattern.as_bytes(), other.as_bytes())),
                "{pattern}"
            );
        }
    }

    #[test]
    fn many_stars_do_not_take_exponential_time() {
        assert!(!matches(("a*".repeat(500) + "b").as_bytes(), &[b'a'; 1024]));
    }
}
