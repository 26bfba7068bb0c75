//! A list of byte strings in one buffer. Each string is preceded by its length as an unsigned
//! LEB128 number.
//!
//! Invariant: the concatenation of two packed lists is a packed list.

/// Appends one string, which is the concatenation of `parts`.
pub fn push(out: &mut Vec<u8>, parts: &[&[u8]]) {
    let mut length: usize = parts.iter().map(|part| part.len()).sum();
    out.reserve(length + 1);
    while length >= 0x80 {
        out.push(length as u8 | 0x80);
        length >>= 7;
    }
    out.push(length as u8);
    for part in parts {
        out.extend_from_slice(part);
    }
}

/// Packs `strings`.
pub fn from_iter(strings: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Vec<u8> {
    let mut out = Vec::new();
    for string in strings {
        push(&mut out, &[string.as_ref()]);
    }
    out
}

/// Returns the first string and the bytes after it, or `None` if `packed` is empty or malformed.
#[inline]
pub fn split_first(packed: &[u8]) -> Option<(&[u8], &[u8])> {
    let mut length = 0;
    for (index, byte) in packed.iter().enumerate().take(5) {
        length |= usize::from(byte & 0x7f) << (7 * index);
        if *byte < 0x80 {
            return packed[index + 1..].split_at_checked(length);
        }
    }
    None
}

/// Iterates over the strings, up to the first malformed one.
pub fn iter(mut packed: &[u8]) -> impl Iterator<Item = &[u8]> + Clone {
    std::iter::from_fn(move || {
        let (first, rest) = split_first(packed)?;
        packed = rest;
        Some(first)
    })
}

/// Splits a list after `count` strings.
pub fn split_at(packed: &[u8], count: usize) -> (&[u8], &[u8]) {
    let rest = (0..count).fold(packed, |rest, _| split_first(rest).unwrap_or_default().1);
    packed.split_at(packed.len() - rest.len())
}
