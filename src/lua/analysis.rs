//! Finds out from a script's text whether it uses the replies of its deletes.
//!
//! Invariant: if the text leaves any doubt, the replies count as used.

/// The keywords that an expression follows. After any other word, a name starts a statement (Lua 5.1 manual, §8).
const BEFORE_EXPRESSION: [&[u8]; 9] =
    [b"and", b"elseif", b"if", b"in", b"not", b"or", b"return", b"until", b"while"];

/// Returns whether every `DEL` and `UNLINK` in `source` is a statement of its own, so that the script cannot see its
/// reply. That is known only if each command's name is a literal.
#[must_use]
pub fn ignores_delete_replies(source: &[u8]) -> bool {
    let Some(tokens) = tokenize(source) else { return false };
    let ends_statement = |token: &&[u8]| {
        b";)]}'\"".contains(&token[0]) || is_in_word(token[0]) && !BEFORE_EXPRESSION.contains(token)
    };
    (0..tokens.len()).all(|index| match &tokens[index..] {
        [b"redis", b".", b"call" | b"pcall", b"(", [b'"' | b'\'', name @ .., _], b"," | b")", ..] => {
            let is_delete = name.eq_ignore_ascii_case(b"del") || name.eq_ignore_ascii_case(b"unlink");
            !name.contains(&b'\\') && (!is_delete || tokens[..index].last().is_none_or(ends_statement))
        }
        [b"redis", b".", field, ..] => !field.ends_with(b"call"),
        [b"redis" | b"server" | b"_G", ..] => false,
        _ => true,
    })
}

fn is_in_word(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_'
}

/// Splits Lua into words, quoted strings and single symbols. Returns `None` for other kinds of string or comment.
fn tokenize(mut source: &[u8]) -> Option<Vec<&[u8]>> {
    let mut tokens = Vec::new();
    loop {
        source = source.trim_ascii_start();
        let length = match source {
            [] => return Some(tokens),
            [b'[', b'[' | b'=', ..] | [b'-', b'-', b'[', ..] | [b'`', ..] => return None,
            [b'-', b'-', ..] => source.iter().take_while(|byte| !b"\r\n".contains(byte)).count(),
            [quote @ (b'"' | b'\''), ..] => {
                let mut end = 1;
                while source.get(end)? != quote {
                    end += if source[end] == b'\\' { 2 } else { 1 };
                }
                end + 1
            }
            _ => source.iter().take_while(|byte| is_in_word(**byte)).count().max(1),
        };
        tokens.extend(source.split_off(..length).filter(|token| !token.starts_with(b"--")));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delete_is_ignored_only_as_a_statement() {
        let check =
            |source: &str| ignores_delete_replies(source.replace('$', "redis.call('Del', k)").as_bytes());
        for source in [
            "$",
            "for k in f do $ n = n + 1 $ end",
            "-- isn't =\n$",
            r"x = '\' =' $ return redis.call('get', k)",
        ] {
            assert!(check(source), "{source}");
        }
        for source in [
            "$ return $",
            "n = n + $",
            "if $ == 1 then end",
            "f(1, $)",
            "x = -- do\n$",
            "x = --[[\ndo ]] $",
            "$ x = redis.call(ARGV[1], k)",
            "x = redis.call('d' .. 'el', k)",
            r"x = redis.call('\100el', k)",
            "local call = redis.call",
            "local r = redis",
            "x = _G['redis']",
        ] {
            assert!(!check(source), "{source}");
        }
    }
}
