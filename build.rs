//! Finds the commit that `shoal --version` shows. `GIT_COMMIT` supplies it where there is no
//! repository.

use std::path::Path;
use std::process::Command;
use std::{env, fs};

fn main() {
    println!("cargo::rerun-if-env-changed=GIT_COMMIT");
    let given = env::var("GIT_COMMIT")
        .ok()
        .filter(|commit| !commit.is_empty());
    let commit = given.or_else(packaged).or_else(checked_out);
    println!(
        "cargo::rustc-env=BUILD_COMMIT={:.12}",
        commit.as_deref().unwrap_or("unknown")
    );
}

/// Reads the commit that `cargo package` records in a crate's archive.
fn packaged() -> Option<String> {
    let json = fs::read_to_string(".cargo_vcs_info.json").ok()?;
    json.split('"')
        .skip_while(|text| *text != "sha1")
        .nth(2)
        .map(Into::into)
}

fn checked_out() -> Option<String> {
    // `--git-dir` keeps git from finding the repository of a project that has vendored these
    // sources.
    let arguments = [
        "--git-dir=.git",
        "rev-parse",
        "HEAD",
        "--git-path",
        "logs/HEAD",
    ];
    let output = Command::new("git")
        .args(arguments)
        .output()
        .ok()
        .filter(|output| output.status.success())?;
    let (commit, reflog) = str::from_utf8(&output.stdout)
        .ok()?
        .trim()
        .split_once('\n')?;
    if Path::new(reflog).exists() {
        println!("cargo::rerun-if-changed={reflog}");
    }
    Some(commit.into())
}
