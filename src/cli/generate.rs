//! `shoal generate`: writes man pages and shell completions for packaging.

use std::path::PathBuf;

use clap::{Args, CommandFactory};
use clap_complete::Shell;

use super::{Cli, Failure};

/// Shells that have a standard directory for packaged completions.
const SHELLS: [Shell; 3] = [Shell::Bash, Shell::Fish, Shell::Zsh];

#[derive(Args, Debug)]
pub(super) struct GenerateArgs {
    /// Output directory; created if it does not exist
    directory: PathBuf,
}

pub(super) fn run(GenerateArgs { directory }: &GenerateArgs) -> Result<(), Failure> {
    let write = || {
        std::fs::create_dir_all(directory)?;
        clap_mangen::generate_to(Cli::command(), directory)?;
        for shell in SHELLS {
            clap_complete::generate_to(shell, &mut Cli::command(), "shoal", directory)?;
        }
        Ok(())
    };
    write().map_err(|error: std::io::Error| {
        Failure::Refused(format!("{}: {error}", directory.display()))
    })
}
