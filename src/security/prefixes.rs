//! The prefixes of an API key, as they are written in its file and after `--prefix`.
//!
//! A prefix is literal text, but people also write comments, lists and patterns there. Invariant: a
//! word that could be one of those is a prefix only in double quotes.

use super::api_key::{ApiKeyError, Right};
use super::redact::looks_like_secret;

/// Parses the words after the rights, up to a comment.
pub(super) fn parse(words: &[&str]) -> Result<Vec<String>, ApiKeyError> {
    let comment = words.iter().position(|word| *word == "#");
    if comment == Some(0) {
        return Err(ApiKeyError::CommentAfterRights);
    }
    let words = &words[..comment.unwrap_or(words.len())];

    let parse = |(index, word): (usize, &&str)| {
        let is_last = index + 1 == words.len();
        let doubt = doubt_in_file(word).filter(|_| !is_last || !is_within_word(word));
        unquote(word, doubt)
    };
    words.iter().enumerate().map(parse).collect()
}

/// Parses one value of `--prefix`.
pub(super) fn parse_argument(text: &str) -> Result<String, ApiKeyError> {
    if text.is_empty() || text.contains(char::is_whitespace) {
        return Err(ApiKeyError::Prefix(
            "it must be non-empty and contain no whitespace",
        ));
    }
    unquote(text, None)
}

/// Returns a prefix as a word of the file.
pub(super) fn format(prefix: &str) -> String {
    if doubt(prefix).or(doubt_in_file(prefix)).is_some() {
        format!("\"{prefix}\"")
    } else {
        prefix.into()
    }
}

fn unquote(word: &str, other_doubt: Option<&'static str>) -> Result<String, ApiKeyError> {
    if looks_like_secret(word) {
        return Err(ApiKeyError::Prefix("it looks like a secret"));
    }
    match (word.strip_circumfix('"', '"'), other_doubt.or(doubt(word))) {
        (Some(""), _) => Err(ApiKeyError::Prefix("it must be non-empty")),
        (Some(quoted), _) => Ok(quoted.into()),
        (None, Some(doubt)) => Err(ApiKeyError::AmbiguousPrefix(doubt)),
        (None, None) => Ok(word.into()),
    }
}

/// Returns what else a word may be meant as.
fn doubt(word: &str) -> Option<&'static str> {
    if word.contains('*') {
        Some("a pattern; leave out the *")
    } else if word.contains(',') {
        Some("a list; separate prefixes with spaces in the file, or repeat --prefix")
    } else if word.starts_with(['"', '\'', '\u{201c}', '\u{2018}', '[']) {
        Some("quoted text or a list; write only the prefix")
    } else {
        None
    }
}

/// Likewise, for what only a line of the file can have.
fn doubt_in_file(word: &str) -> Option<&'static str> {
    if word.contains('#')
        || word.starts_with([';', '('])
        || word.starts_with("//")
        || word.starts_with("--")
    {
        Some("a comment; start that with ` # `")
    } else if word.split(',').any(|name| name.parse::<Right>().is_ok()) {
        Some("a right; separate rights with commas, and no spaces")
    } else {
        None
    }
}

/// Whether the word is like `user#`. With nothing after it, that is no comment.
fn is_within_word(word: &str) -> bool {
    word.starts_with(char::is_alphanumeric) && word.contains('#')
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_line(line: &str) -> Result<Vec<String>, String> {
        parse(&Vec::from_iter(line.split_whitespace())).map_err(|error| error.to_string())
    }

    #[test]
    fn comment_grants_nothing() {
        assert_eq!(parse_line("user:  # ask admin"), Ok(vec!["user:".into()]));
        assert_eq!(parse_line("user: #"), Ok(vec!["user:".into()]));
        assert_eq!(parse_line("user#"), Ok(vec!["user#".into()]));
    }

    #[test]
    fn word_that_could_be_something_else_is_refused() {
        for (line, meaning) in [
            ("user: #ask admin", "a comment"),
            ("user:# ask admin", "a comment"),
            ("#", "a comment"),
            ("# user:", "a comment"),
            ("user: ; ask admin", "a comment"),
            ("user: // ask admin", "a comment"),
            ("write", "a right"),
            (",Write user:", "a right"),
            ("user:*", "a pattern"),
            ("user:,session:", "a list"),
            ("user:, session:", "a list"),
            ("'user:'", "quoted text"),
        ] {
            let error = parse_line(line).unwrap_err();
            assert!(error.contains(meaning), "{line}: {error}");
        }
    }

    #[test]
    fn any_prefix_can_be_written_in_quotes() {
        for prefix in [
            "#", "#tag", "metrics", "a,b", "a*", "\"", "\"a\"", "//", "user#", "{a}:",
        ] {
            let line = format!("{} next:", format(prefix));
            assert_eq!(parse_line(&line), Ok(vec![prefix.into(), "next:".into()]));
        }
        assert_eq!(parse_argument("\"a*\""), Ok("a*".into()));
        assert_eq!(parse_argument("metrics"), Ok("metrics".into()));
        assert!(parse_argument("user:*").is_err() && parse_argument("a:,b:").is_err());
    }
}
