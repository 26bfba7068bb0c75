//! Merges a node's settings. Flags take precedence over environment variables, which take
//! precedence over the configuration file.
//!
//! Settings in the file are converted to command-line flags, so that the same parser handles the
//! file and the command line. Invariant: the file accepts one key for each flag of `shoal node`
//! except `--config`, and no other keys.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::path::PathBuf;

use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Command, Error};
use toml::{Table, Value};

use super::arguments::{misplaced_secret, without_secret};
use super::environment::nearest;
use crate::security;

/// IDs of the flags that specify a configuration file, in order of precedence.
pub(super) const FILE_FLAGS: [&str; 2] = ["check", "config"];

/// The parsed command line, merged with the settings from the configuration file.
#[derive(Clone)]
pub(super) struct Settings {
    pub(super) matches: ArgMatches,
    /// The path of the configuration file, and the IDs of the flags whose values came from that
    /// file.
    pub(super) file: Option<(PathBuf, BTreeSet<String>)>,
}

impl Settings {
    /// Parses this process's command line and the configuration file, if one is specified.
    ///
    /// # Errors
    /// Fails if the command line or the file is invalid.
    pub(super) fn read(command: &Command) -> Result<Settings, Error> {
        let settings =
            Settings::parse(command, std::env::args_os().collect()).map_err(without_secret)?;

        // The settings of a node are in its log, and some are sent to its clients.
        if let Some((name @ ("node" | "config"), _)) = settings.matches.subcommand() {
            let flags = command
                .find_subcommand(name)
                .into_iter()
                .flat_map(Command::get_arguments);
            for flag in flags {
                let values = settings.values(flag.get_id().as_str());
                if values
                    .iter()
                    .any(|value| security::looks_like_secret(value))
                {
                    return Err(misplaced_secret(
                        flag.get_long().map(|long| format!("--{long}")),
                    ));
                }
            }
        }
        Ok(settings)
    }

    fn parse(command: &Command, mut arguments: Vec<OsString>) -> Result<Settings, Error> {
        let matches = command.clone().try_get_matches_from(&arguments)?;
        let named = matches.subcommand().and_then(|(name, given)| {
            let path = |flag| given.try_get_one::<PathBuf>(flag).ok().flatten();
            Some((name, given, FILE_FLAGS.into_iter().find_map(path)?.clone()))
        });
        let Some((name, given, path)) = named else {
            return Ok(Settings {
                matches,
                file: None,
            });
        };

        let invalid = |reason: String| {
            Error::raw(ErrorKind::ValueValidation, format!("{reason}\n")).with_cmd(command)
        };
        // `read_public_file` also checks the file's permissions. The check is needed because anyone
        // who can modify the configuration file could make the node load a different secret.
        let text = security::read_public_file(&path).map_err(|error| invalid(error.to_string()))?;

        let flags = command
            .find_subcommand(name)
            .into_iter()
            .flat_map(Command::get_arguments);
        let flags = flags.filter(|flag| !FILE_FLAGS.contains(&flag.get_id().as_str()));
        let flags = flags
            .filter_map(|flag| Some((flag.get_long()?, flag)))
            .collect();
        let found = parse(&text, &flags)
            .map_err(|reason| invalid(format!("{}: {reason}", path.display())))?;

        let mut from_file = BTreeSet::new();
        for (flag, args) in found {
            let id = flag.get_id().as_str();
            let is_given = matches!(
                given.value_source(id),
                Some(ValueSource::CommandLine | ValueSource::EnvVariable)
            );
            if !is_given {
                from_file.insert(id.to_string());
                arguments.extend(args);
            }
        }

        let matches = command.clone().try_get_matches_from(&arguments)?;
        Ok(Settings {
            matches,
            file: Some((path, from_file)),
        })
    }

    /// The parsed arguments of the subcommand.
    pub(super) fn subcommand_matches(&self) -> &ArgMatches {
        self.matches
            .subcommand()
            .map_or(&self.matches, |(_, matches)| matches)
    }

    /// The raw, unparsed values of a subcommand flag.
    pub(super) fn values(&self, id: &str) -> Vec<String> {
        let raw = self.subcommand_matches().try_get_raw(id).ok().flatten();
        raw.into_iter()
            .flatten()
            .map(|value| value.to_string_lossy().into_owned())
            .collect()
    }

    /// Whether a switch is on.
    pub(super) fn is_on(&self, id: &str) -> bool {
        self.subcommand_matches().get_flag(id)
    }

    /// Returns the path of the configuration file, if any.
    pub(super) fn path(&self) -> Option<PathBuf> {
        self.file.as_ref().map(|(path, _)| path.clone())
    }

    /// Returns the IDs of the flags whose values differ between `self` and `other`.
    pub(super) fn changed(&self, other: &Settings) -> Vec<String> {
        let both = [self, other].map(|settings| settings.subcommand_matches().ids());
        let ids = BTreeSet::from_iter(both.into_iter().flatten().map(clap::Id::as_str));
        let ids = ids
            .into_iter()
            .filter(|id| self.values(id) != other.values(id));
        ids.map(str::to_string).collect()
    }

    /// Returns where the value of `flag` came from (the command line, an environment variable, the
    /// configuration file or the default), or `None` if the flag has no value.
    pub(super) fn source(&self, flag: &Arg) -> Option<String> {
        let id = flag.get_id().as_str();
        if let Some((path, _)) = self
            .file
            .as_ref()
            .filter(|(_, from_file)| from_file.contains(id))
        {
            return Some(path.display().to_string());
        }
        match self.subcommand_matches().value_source(id)? {
            ValueSource::CommandLine => Some(format!("--{}", flag.get_long()?)),
            ValueSource::EnvVariable => Some(flag.get_env()?.to_string_lossy().into_owned()),
            _ => Some("default".into()),
        }
    }
}

type Flags<'a> = BTreeMap<&'a str, &'a Arg>;

/// Parses a configuration file. Returns each flag that the file sets, together with the equivalent
/// command-line arguments.
fn parse<'a>(text: &str, flags: &Flags<'a>) -> Result<Vec<(&'a Arg, Vec<OsString>)>, String> {
    // The parser's own message quotes the line, which may be that of a secret.
    let table: Table = text.parse().map_err(|error: toml::de::Error| {
        let before = text.get(..error.span().unwrap_or_default().start);
        let line = before.unwrap_or_default().split('\n').count();
        format!("line {line} is not valid TOML: {}", error.message())
    })?;
    let entries = table.into_iter().map(|(key, value)| {
        if security::looks_like_secret(&key) {
            return Err("a key is a secret; put that in a separate file".into());
        }
        let flag = *flags.get(&*key).ok_or_else(|| {
            let nearest = nearest(&key, flags.keys().copied());
            format!(
                "unknown key {key:?}; did you mean {nearest}? Run `shoal config` to list all keys"
            )
        })?;
        let args = to_args(&key, flag, value)?;
        check(flag, &args)?;
        Ok((flag, args))
    });
    entries.collect()
}

/// Converts a key-value pair from the configuration file to command-line arguments.
fn to_args(key: &str, flag: &Arg, value: Value) -> Result<Vec<OsString>, String> {
    let to_arg = |value: &Value| match value {
        Value::String(text) => Ok(format!("--{key}={text}").into()),
        Value::Integer(number) => Ok(format!("--{key}={number}").into()),
        _ => Err(format!(
            "{key} must be a string or an integer, but its type is {}",
            value.type_str()
        )),
    };
    let is_switch = matches!(flag.get_action(), ArgAction::SetTrue);
    match value {
        Value::Boolean(true) if is_switch => Ok(vec![format!("--{key}").into()]),
        Value::Boolean(false) if is_switch => Ok(Vec::new()),
        _ if is_switch => Err(format!("{key} must be true or false, without quotes")),
        Value::Array(values) if matches!(flag.get_action(), ArgAction::Append) => {
            values.iter().map(to_arg).collect()
        }
        other => to_arg(&other).map(|to_arg| vec![to_arg]),
    }
}

/// Validates one setting from the configuration file. After the setting is merged into the command
/// line, an error can no longer be traced to the file.
fn check(flag: &Arg, args: &[OsString]) -> Result<(), String> {
    let single_flag = Command::new("shoal")
        .no_binary_name(true)
        .arg(flag.clone().env(None::<&str>));
    let parsed = single_flag.try_get_matches_from(args);
    parsed.map(drop).map_err(|error| {
        let text = without_secret(error).to_string();
        let reason = text.split("\n\n").next().unwrap_or_default();
        reason.trim_prefix("error: ").trim_end().into()
    })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::cli::arguments::command;

    fn parse(text: &str, arguments: &[&str]) -> Result<Settings, String> {
        let dir = std::env::temp_dir().join(format!("shoal-settings-{}", std::process::id()));
        fs::create_dir_all(&dir).unwrap();
        let name = format!("{:?}.toml", std::thread::current().id());
        let path = dir.join(name);
        fs::write(&path, text).unwrap();
        let all = ["shoal", "node", "--config", path.to_str().unwrap()]
            .into_iter()
            .chain(arguments.iter().copied());
        let parsed = Settings::parse(&command(), all.map(OsString::from).collect());
        fs::remove_file(path).unwrap();
        parsed.map_err(|error| error.to_string())
    }

    #[test]
    fn file_supplies_settings_not_set_by_flags_or_variables() {
        let text =
            "copies = 3\nmax-memory = \"1GiB\"\njoin = [\"a:1\", \"b:2\"]\naccess-log = true\n";
        let settings = parse(text, &["--copies", "1"]).unwrap();
        assert_eq!(settings.values("copies"), ["1"]);
        assert_eq!(settings.values("max_memory"), ["1GiB"]);
        assert_eq!(settings.values("join"), ["a:1", "b:2"]);
        assert_eq!(settings.values("access_log"), ["true"]);
        let (_, from_file) = settings.file.unwrap();
        assert_eq!(
            from_file.into_iter().collect::<Vec<_>>(),
            ["access_log", "join", "max_memory"]
        );
    }

    #[test]
    fn file_error_names_the_file_key_and_accepted_values() {
        for (text, expected) in [
            (
                "max-memry = 1",
                "unknown key \"max-memry\"; did you mean max-memory?",
            ),
            ("config = \"other\"", "unknown key \"config\""),
            (
                "copies = 9",
                "invalid value '9' for '--copies <N>': must be an integer from 1 to 8",
            ),
            (
                "detection = \"psychic\"",
                "possible values: lan, fast, relaxed",
            ),
            ("copies = [1, 2]", "copies must be a string or an integer"),
            ("access-log = \"on\"", "access-log must be true or false"),
            ("copies = ", "line 1"),
        ] {
            let error = parse(text, &[]).map(drop).unwrap_err();
            assert!(
                error.contains(".toml: ") && error.contains(expected),
                "{expected:?} not found in {error}"
            );
        }
    }
}
