//! Test prerequisites: external tools, privileges and resource limits.
//!
//! No test is skipped silently. Each skipped test is reported on stderr and appended to the file
//! that the `SKIPPED_TESTS` environment variable points to. `make test` prints this file at the
//! end. With `CI=true`, a test fails instead of being skipped.

use std::fs::OpenOptions;
use std::io::Write;
use std::{env, fmt};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

#[derive(Clone, Copy)]
pub enum Need<'a> {
    /// A program in `PATH`.
    Tool(&'a str),
    Root,
    /// The hard limit on open files must be at least this value. Checking this prerequisite also
    /// raises the soft limit to the hard limit.
    OpenFiles(u64),
}

impl Need<'_> {
    fn is_met(self) -> bool {
        match self {
            Need::Tool(name) => env::split_paths(&env::var_os("PATH").unwrap_or_default())
                .any(|directory| directory.join(name).is_file()),
            Need::Root => rustix::process::geteuid().is_root(),
            Need::OpenFiles(files) => {
                let maximum = getrlimit(Resource::Nofile).maximum;
                maximum.is_none_or(|maximum| maximum >= files)
                    && setrlimit(
                        Resource::Nofile,
                        Rlimit {
                            current: maximum,
                            maximum,
                        },
                    )
                    .is_ok()
            }
        }
    }
}

impl fmt::Display for Need<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Need::Tool(name) => write!(out, "`{name}` in PATH"),
            Need::Root => write!(out, "root"),
            Need::OpenFiles(files) => write!(out, "a limit of {files} open files (ulimit -Hn)"),
        }
    }
}

/// Returns `true` if any prerequisite is missing. In that case the calling test is reported as
/// skipped and must return.
#[track_caller]
#[must_use]
pub fn skip_if_missing(needs: &[Need]) -> bool {
    let missing: Vec<_> = needs
        .iter()
        .filter(|need| !need.is_met())
        .map(Need::to_string)
        .collect();
    if !missing.is_empty() {
        skip(&missing.join(", "));
    }
    !missing.is_empty()
}

/// Reports the calling test as skipped.
#[track_caller]
pub(crate) fn skip(missing: &str) {
    // The test harness names each thread after its test.
    let line = format!(
        "{} needs {missing}\n",
        std::thread::current().name().unwrap_or("a test")
    );
    assert!(
        env::var_os("CI").is_none_or(|ci| ci != "true"),
        "tests must not be skipped when CI=true: {line}"
    );
    // Avoid `eprintln!`, because the harness hides its output when a test passes.
    let _ = std::io::stderr().write_all(format!("skipped: {line}").as_bytes());
    if let Some(path) = env::var_os("SKIPPED_TESTS") {
        let list = OpenOptions::new().create(true).append(true).open(path);
        // Use a single write so that lines from concurrent tests do not interleave.
        list.and_then(|mut list| list.write_all(line.as_bytes()))
            .expect("SKIPPED_TESTS file should be writable");
    }
}
