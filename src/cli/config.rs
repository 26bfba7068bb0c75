//! `shoal config`: prints the effective node configuration as TOML, with the source of each
//! setting, and the limits that follow from them.

use std::path::PathBuf;

use clap::{Arg, ArgAction, Args, CommandFactory};
use toml::Value;

use super::settings::{FILE_FLAGS, Settings};
use super::{Cli, Failure, output};
use crate::config::{Config, NodeArgs};
use crate::security::SecretSource;

#[derive(Args, Debug)]
pub(super) struct ConfigArgs {
    /// Validate this configuration file instead of printing the settings
    #[arg(long, value_name = "FILE", conflicts_with = "config")]
    check: Option<PathBuf>,
    #[command(flatten)]
    node: NodeArgs,
}

pub(super) async fn run(args: &ConfigArgs, settings: &Settings) -> Result<(), Failure> {
    let usage = |error: crate::config::ConfigError| Failure::Usage(error.to_string());
    let secret = args.node.security.secret().map_err(usage)?;
    let mut node = args.node.clone();
    if secret.is_none() {
        // A missing secret is not an error here: the node may get its secret from a service manager
        // such as systemd. Use a placeholder so that validation passes.
        node.security.cluster_secret_file = Some("secret".into());
    }
    let config = Config::try_from(&node).map_err(usage)?;
    if let Some(file) = &args.check {
        return output::line(&format!("{} is valid", file.display())).await;
    }

    let mut text = String::new();
    let (derived, command) = (config.derived(), Cli::command());
    let node = command
        .find_subcommand("node")
        .expect("the `node` subcommand should exist");
    for flag in node
        .get_arguments()
        .filter(|flag| !FILE_FLAGS.contains(&flag.get_id().as_str()))
    {
        let Some(key) = flag.get_long() else { continue };
        let derived = derived
            .iter()
            .find(|(name, _)| *name == key)
            .map(|(_, value)| &**value);
        text.push_str(&line(key, flag, settings, derived));
    }

    text.push_str(match secret {
        Some(SecretSource::Environment(_)) => {
            "# The cluster secret is set by SHOAL_CLUSTER_SECRET.\n"
        }
        Some(SecretSource::Credential(_)) => {
            "# The cluster secret is provided by the service manager.\n"
        }
        Some(SecretSource::File(_)) => "",
        None => "# No cluster secret is configured.\n",
    });

    text.push_str("\n# These limits follow from the settings:\n");
    for (subject, value, key) in config.derived_limits() {
        text.push_str(&format!("# {subject:<48} {value:>9}  ({key})\n"));
    }
    output::write(text).await
}

/// Formats one setting as a TOML line, or as a comment if it is not set.
fn line(key: &str, flag: &Arg, settings: &Settings, derived: Option<&str>) -> String {
    let mut values = settings.values(flag.get_id().as_str());
    if matches!(flag.get_action(), ArgAction::SetTrue) {
        // A variable can also say `yes` or `1`.
        values = vec![settings.is_on(flag.get_id().as_str()).to_string()];
    }
    if let Some(derived) = derived
        && values.is_empty()
    {
        values.push(derived.to_string());
    }
    let values: Vec<String> = values.into_iter().map(|text| to_toml(flag, text)).collect();
    let value = match &values[..] {
        [] => return format!("# {key} is not set.\n"),
        [value] => value.clone(),
        _ => format!("[{}]", values.join(", ")),
    };
    let source = settings.source(flag).unwrap_or_else(|| "default".into());
    format!("{:<40} # {source}\n", format!("{key} = {value}"))
}

/// Formats a value as TOML.
fn to_toml(flag: &Arg, text: String) -> String {
    let is_integer = text
        .parse::<i64>()
        .is_ok_and(|number| number.to_string() == text);
    if is_integer || matches!(flag.get_action(), ArgAction::SetTrue) {
        text
    } else {
        Value::String(text).to_string()
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    /// Generates the flag reference in `docs/configuration.md`: one table per heading of
    /// `shoal node --help`.
    fn tables(node: &clap::Command) -> String {
        let mut text = String::new();
        let mut section = None;
        for flag in node.get_arguments() {
            let Some(name) = flag.get_long() else {
                continue;
            };
            let variable = format!("SHOAL_{}", name.to_uppercase().replace('-', "_"));
            assert_eq!(
                flag.get_env().and_then(|env| env.to_str()),
                Some(&*variable),
                "--{name}"
            );

            let heading = flag.get_help_heading().unwrap_or("General");
            if section != Some(heading) {
                text.push_str(&format!(
                    "\n## {heading}\n\n| flag | default | meaning |\n| --- | --- | --- |\n"
                ));
                section = Some(heading);
            }
            text.push_str(&row(name, flag));
        }

        text
    }

    /// Formats one table row. If the flag's default is computed at run time, the row shows the
    /// `[default: ...]` part of its help text.
    fn row(name: &str, flag: &Arg) -> String {
        let help = flag
            .get_help()
            .expect("every flag should have help text")
            .to_string();
        let (before, rest) = help.split_once(" [default: ").unwrap_or((&help, ""));
        let (derived, after) = rest.split_once(']').unwrap_or_default();

        let fixed: Vec<_> = flag
            .get_default_values()
            .iter()
            .map(|value| value.to_string_lossy())
            .collect();
        let is_switch = matches!(flag.get_action(), ArgAction::SetTrue);
        let default = match &fixed[..] {
            _ if is_switch => "off".into(),
            [] if derived.is_empty() => "none".into(),
            [] => derived.into(),
            values => format!("`{}`", values.join(",")),
        };

        let values = flag
            .get_value_names()
            .filter(|_| !is_switch)
            .unwrap_or_default();
        let value_names: String = values.iter().map(|value| format!(" {value}")).collect();
        format!("| `--{name}{value_names}` | {default} | {before}{after}. |\n")
    }

    #[test]
    fn configuration_docs_list_every_flag() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/configuration.md");
        let page = fs::read_to_string(path).unwrap();
        let introduction = page.split("\n## ").next().unwrap();
        let command = Cli::command();
        let expected = format!(
            "{introduction}{}",
            tables(command.find_subcommand("node").unwrap())
        );
        if page != expected {
            fs::write(path, expected).unwrap();
            panic!("docs/configuration.md was out of date and has been regenerated; commit it");
        }
    }
}
