//! Describes the build for `shoal --version`. `GIT_COMMIT` supplies the commit where there is no
//! repository.

use std::path::Path;
use std::process::Command;
use std::{env, fs};

fn main() {
    // `tests/run` sets it.
    println!("cargo::rustc-check-cfg=cfg(tokio_unstable)");
    println!("cargo::rerun-if-env-changed=GIT_COMMIT");
    println!("cargo::rustc-env=BUILD_DESCRIPTION={}", description());
}

fn description() -> String {
    // A debug build omits the commit, or each commit would rebuild the crate and its tests.
    if env::var("PROFILE").is_ok_and(|profile| profile == "debug") {
        return "debug build".into();
    }

    let given = env::var("GIT_COMMIT")
        .ok()
        .filter(|commit| !commit.is_empty());
    let commit = given.or_else(packaged).or_else(checked_out);
    let commit = commit.as_deref().unwrap_or("unknown");

    let flags = env::var("CARGO_ENCODED_RUSTFLAGS").unwrap_or_default();
    if flags.contains("profile-use") {
        format!("commit {commit:.12}, with PGO")
    } else {
        format!("commit {commit:.12}")
    }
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
