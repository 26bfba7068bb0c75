//! What all flags have in common: the forms of paths and of keywords, and errors without secrets.
//!
//! Invariant: neither an error nor the help repeats a value that looks like a secret.

use std::any::TypeId;
use std::path::PathBuf;

use clap::builder::{PathBufValueParser, TypedValueParser};
use clap::error::{ContextKind, ErrorKind};
use clap::{Arg, Command, CommandFactory, Error};

use super::{Cli, environment};
use crate::security::looks_like_secret;

/// Returns the parser of the command line.
pub(super) fn command() -> Command {
    with_common_forms(environment::without_empty(Cli::command()))
}

/// Replaces an error that would repeat a secret.
pub(super) fn without_secret(error: Error) -> Error {
    if !error
        .context()
        .any(|(_, value)| looks_like_secret(&value.to_string()))
    {
        return error;
    }

    let flag = error.get(ContextKind::InvalidArg).map(ToString::to_string);
    misplaced_secret(flag.filter(|flag| !looks_like_secret(flag)))
}

/// Returns the error for a secret in `flag`, or elsewhere in the command.
pub(super) fn misplaced_secret(flag: Option<String>) -> Error {
    let message = format!(
        "{} got a secret, but takes none: pass the path of a file that contains it. Replace this \
         secret, because other users may have seen it\n",
        flag.map_or("the command".into(), |flag| format!("'{flag}'"))
    );
    Error::raw(ErrorKind::ValueValidation, message)
}

fn with_common_forms(command: Command) -> Command {
    let adjust = |mut arg: Arg| {
        let value = arg.get_env().and_then(std::env::var_os);
        if value.is_some_and(|value| looks_like_secret(&value.to_string_lossy())) {
            arg = arg.hide_env_values(true);
        }
        if arg.get_value_parser().type_id() == TypeId::of::<PathBuf>() {
            arg = arg.value_parser(PathBufValueParser::new().try_map(path));
        }
        arg.ignore_case(true)
    };
    let takes_value = |arg: &Arg| arg.get_action().takes_values();
    command
        .mut_args(|arg| if takes_value(&arg) { adjust(arg) } else { arg })
        .mut_subcommands(with_common_forms)
}

/// No shell has seen a path from a file or a variable. Left as it is, `~/data` would become a
/// directory named `~`.
fn path(path: PathBuf) -> Result<PathBuf, &'static str> {
    let text = path.to_string_lossy();
    if looks_like_secret(&text) {
        return Err("expected a path, but got a secret");
    }
    if let Ok(rest) = path.strip_prefix("~") {
        let home = std::env::home_dir().ok_or("this user has no home directory for ~")?;
        return Ok(home.join(rest));
    }

    if text.starts_with(['~', '$', '"', '\'']) {
        Err(
            "variables, quotes and ~USER are not expanded; write the whole path, or start it with ./",
        )
    } else if text.trim() != text {
        Err("the path starts or ends with a space or a line break")
    } else {
        Ok(path)
    }
}
