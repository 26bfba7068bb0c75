//! Filters and validates environment variables.
//!
//! An empty variable is treated as unset, because orchestrators often define variables with empty
//! values. File paths are the exception, for safety. For example, a node that ignored an empty
//! `SHOAL_API_KEYS_FILE` would start without API keys, and might accept any client.
//!
//! Invariant: a node refuses to start if an unknown `SHOAL_*` variable is set.

use std::collections::BTreeSet;
use std::ffi::OsStr;

use clap::{Arg, Command};

use crate::config::SECRET_VARIABLE;

/// Prefix of all shoal environment variables.
const PREFIX: &str = "SHOAL_";

/// Makes the command ignore empty environment variables, except those that hold a file path.
pub(super) fn without_empty(command: Command) -> Command {
    let should_keep = |arg: &Arg| {
        let name = arg.get_env().and_then(OsStr::to_str).unwrap_or_default();
        is_file_path(name) || !std::env::var_os(name).is_some_and(|value| value.is_empty())
    };
    let command = command.mut_args(|arg| {
        if should_keep(&arg) {
            arg
        } else {
            arg.env(None::<&str>)
        }
    });
    command.mut_subcommands(without_empty)
}

fn is_file_path(variable: &str) -> bool {
    variable == "SHOAL_CONFIG"
        || variable.ends_with("_FILE")
        || variable.starts_with("SHOAL_TLS_") && variable != "SHOAL_TLS_SERVER_NAME"
}

/// Checks that every `SHOAL_*` variable corresponds to a flag of the command or one of its
/// subcommands.
///
/// # Errors
/// Returns a message that names the unknown variable and suggests the most similar valid name.
pub(super) fn check(command: &Command) -> Result<(), String> {
    let mut known = BTreeSet::from([SECRET_VARIABLE.to_string()]);
    collect(command, &mut known);
    let names = std::env::vars_os().filter_map(|(name, _)| name.into_string().ok());
    match names
        .filter(|name| name.starts_with(PREFIX))
        .find(|name| !is_known(name, &known))
    {
        Some(unknown) => Err(unknown_variable_error(&unknown, &known)),
        None => Ok(()),
    }
}

fn collect(command: &Command, known: &mut BTreeSet<String>) {
    let names = command
        .get_arguments()
        .filter_map(|arg| arg.get_env()?.to_str());
    known.extend(names.map(str::to_string));
    for command in command.get_subcommands() {
        collect(command, known);
    }
}

fn is_known(name: &str, known: &BTreeSet<String>) -> bool {
    known.contains(name) || is_set_by_kubernetes(name)
}

/// Whether Kubernetes may have set this variable. Kubernetes injects variables for each service
/// into every container in the namespace, so a service named shoal or shoal-web produces `SHOAL_*`
/// variables. See "Accessing the Service" in the Kubernetes documentation.
fn is_set_by_kubernetes(name: &str) -> bool {
    let is_port = |rest: &str| {
        let mut words = rest.split('_');
        let is_number = words.next().is_some_and(|port| port.parse::<u16>().is_ok());
        let is_protocol = words
            .next()
            .is_some_and(|protocol| ["TCP", "UDP", "SCTP"].contains(&protocol));
        is_number
            && is_protocol
            && words
                .next()
                .is_none_or(|part| ["PROTO", "PORT", "ADDR"].contains(&part))
    };
    name.ends_with("_SERVICE_HOST")
        || name.ends_with("_SERVICE_PORT")
        || name.contains("_SERVICE_PORT_")
        || name.ends_with("_PORT")
        || name
            .rsplit_once("_PORT_")
            .is_some_and(|(_, rest)| is_port(rest))
}

fn unknown_variable_error(unknown: &str, known: &BTreeSet<String>) -> String {
    let nearest = nearest(unknown, known.iter().map(String::as_str));
    format!(
        "unknown environment variable {unknown}; did you mean {nearest}? See `shoal node --help` for the full list"
    )
}

/// Returns the known name with the smallest Damerau-Levenshtein distance to `unknown`.
pub(super) fn nearest<'a>(unknown: &str, known: impl Iterator<Item = &'a str>) -> &'a str {
    known
        .min_by_key(|name| strsim::damerau_levenshtein(unknown, name))
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn known() -> BTreeSet<String> {
        ["SHOAL_MAX_MEMORY", "SHOAL_JOIN", SECRET_VARIABLE]
            .map(str::to_string)
            .into()
    }

    #[test]
    fn misspelled_variable_suggests_the_closest_name() {
        assert!(!is_known("SHOAL_MAX_MEMRY", &known()));
        assert!(
            unknown_variable_error("SHOAL_MAX_MEMRY", &known())
                .contains("did you mean SHOAL_MAX_MEMORY?")
        );
        assert!(
            unknown_variable_error("SHOAL_JION", &known()).contains("did you mean SHOAL_JOIN?")
        );
    }

    #[test]
    fn kubernetes_service_variables_are_accepted() {
        for name in [
            "SHOAL_SERVICE_HOST",
            "SHOAL_SERVICE_PORT",
            "SHOAL_SERVICE_PORT_HTTP",
            "SHOAL_PORT",
            "SHOAL_PORT_8001_TCP",
            "SHOAL_WEB_PORT_8001_UDP_ADDR",
            "SHOAL_WEB_SERVICE_HOST",
        ] {
            assert!(is_known(name, &known()), "{name}");
        }
        for name in [
            "SHOAL_PORT_TCP",
            "SHOAL_PORTS",
            "SHOAL_SERVICE",
            "SHOAL_PORT_8001_HTTP",
        ] {
            assert!(!is_known(name, &known()), "{name}");
        }
    }

    #[test]
    fn empty_security_file_variables_are_not_ignored() {
        assert!(is_file_path("SHOAL_API_KEYS_FILE") && is_file_path("SHOAL_TLS_CLIENT_CA"));
        assert!(!is_file_path("SHOAL_TLS_SERVER_NAME") && !is_file_path("SHOAL_JOIN"));
    }
}
