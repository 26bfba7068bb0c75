//! The patterns of `KEYS` and `SCAN`: `*`, `?`, classes such as `[^a-c]`, and a backslash that takes the next byte as it is.
//!
//! Invariant: a match takes at most the length of the pattern times that of the key. Only the last `*` is ever tried again.

/// The longest pattern: each byte of the longest key with a backslash.
pub(super) const BYTES_MAX: usize = 2 * crate::model::Key::BYTES_MAX;

/// Bytes that all matching keys begin with.
pub(super) fn prefix(pattern: &[u8]) -> &[u8] {
    pattern.split(|byte| b"*?[\\".contains(byte)).next().unwrap_or_default()
}

/// Whether the whole key matches.
pub(super) fn matches(mut pattern: &[u8], mut key: &[u8]) -> bool {
    // The pattern after the last `*`, and the key after what that has taken so far.
    let mut star = None;
    loop {
        if let [b'*', rest @ ..] = pattern {
            (pattern, star) = (rest, Some((rest, key)));
            continue;
        }
        let Some((byte, later)) = key.split_first() else { return pattern.is_empty() };
        match (step(pattern, *byte), star) {
            (Some(rest), _) => (pattern, key) = (rest, later),
            (None, Some((after, [_, shorter @ ..]))) => {
                (pattern, key, star) = (after, shorter, Some((after, shorter)));
            }
            (None, _) => return false,
        }
    }
}

/// The rest of the pattern, if its first element matches this byte.
fn step(pattern: &[u8], byte: u8) -> Option<&[u8]> {
    match pattern {
        [] => None,
        [b'?', rest @ ..] => Some(rest),
        [b'[', b'^', class @ ..] => {
            Some(in_class(class, byte)).filter(|(is_in, _)| !is_in).map(|(_, rest)| rest)
        }
        [b'[', class @ ..] => Some(in_class(class, byte)).filter(|(is_in, _)| *is_in).map(|(_, rest)| rest),
        [b'\\', literal, rest @ ..] | [literal, rest @ ..] => (*literal == byte).then_some(rest),
    }
}

/// Whether a class has this byte, and the pattern after the class.
fn in_class(mut class: &[u8], byte: u8) -> (bool, &[u8]) {
    let mut is_in = false;
    loop {
        let (from, to, rest) = match class {
            [] => return (is_in, class),
            [b']', rest @ ..] => return (is_in, rest),
            [b'\\', literal, rest @ ..] => (literal, literal, rest),
            [one, b'-', other, rest @ ..] => (one.min(other), one.max(other), rest),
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
    fn a_pattern_matches_whole_keys() {
        for (pattern, matching, other) in [
            ("*", "", None),
            ("u?er:*", "user:", Some("usr:7")),
            ("*a*b", "xaxbab", Some("xaxba")),
            ("[a-c][^a-c]", "bd", Some("bb")),
            ("[c-a\\]]", "]", Some("d")),
            ("a\\*", "a*", Some("ab")),
        ] {
            assert!(matches(pattern.as_bytes(), matching.as_bytes()), "{pattern}");
            assert!(!other.is_some_and(|other| matches(pattern.as_bytes(), other.as_bytes())), "{pattern}");
        }
    }

    #[test]
    fn many_stars_take_no_exponential_time() {
        assert!(!matches(("a*".repeat(500) + "b").as_bytes(), &[b'a'; 1024]));
    }
}
