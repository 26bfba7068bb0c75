//! `shoal init`: generates the cluster secret and API keys for a new cluster.
//!
//! Invariant: the command never overwrites an existing cluster secret or `api-keys` file.
//!
//! An interrupted run is safe to repeat. The command writes `admin-key` and `metrics-key` first,
//! and `api-keys` after them. If a run stops before it writes `api-keys`, the next run regenerates
//! all three files.

use std::fs::{self, DirBuilder, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use clap::Args;

use super::{Failure, output};
use crate::security::{Grant, Right, Secret};

const SECRET: &str = "cluster-secret";
const API_KEYS: &str = "api-keys";
/// File mode: readable and writable only by the owner.
const PRIVATE: u32 = 0o600;
/// The initial API keys, as (file name, client name, rights, file mode). The metrics key is
/// world-readable, because Prometheus often runs as another user and the key only grants access to
/// metrics.
const KEYS: [(&str, &str, &[Right], u32); 2] = [
    ("admin-key", "admin", &Right::ALL, PRIVATE),
    ("metrics-key", "metrics", &[Right::Metrics], 0o644),
];

#[derive(Args, Debug)]
pub(super) struct InitArgs {
    /// Output directory; created if it does not exist
    directory: PathBuf,
}

pub(super) async fn run(args: &InitArgs) -> Result<(), Failure> {
    let dir = args.directory.display();
    let created = create_missing(&args.directory)
        .map_err(|error| Failure::Usage(format!("{dir}: {error}")))?;
    let text = if created {
        format!(
            "Install the first two files on every node:\n\n  \
             {dir}/{SECRET}  authenticates the nodes to each other\n  \
             {dir}/{API_KEYS}        clients and their rights; add a client with `shoal key NAME --file {dir}/{API_KEYS}`\n  \
             {dir}/admin-key       API key with all rights; pass it to commands with --key-file\n  \
             {dir}/metrics-key     API key for Prometheus"
        )
    } else {
        format!("{dir} already contains a cluster secret and API keys; nothing was changed")
    };
    output::line(&text).await
}

/// Creates the missing files. Returns `false` if they all exist already.
fn create_missing(dir: &Path) -> io::Result<bool> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    let is_missing = |name| dir.join(name).try_exists().map(|exists| !exists);
    let (keys_missing, secret_missing) = (is_missing(API_KEYS)?, is_missing(SECRET)?);

    if keys_missing {
        let mut lines = Vec::new();
        for (file, client, rights, mode) in KEYS {
            let issued = Grant::issue(client, rights, &[], &mut rand::rng());
            let (key, grant) = issued.map_err(io::Error::other)?;
            // Omit the trailing newline. A Kubernetes Secret created from this file would include
            // the newline in the API key.
            write_atomically(dir, file, mode, &key)?;
            lines.push(format!("{grant}\n"));
        }
        write_atomically(dir, API_KEYS, PRIVATE, &lines.concat())?;
    }

    if secret_missing {
        write_atomically(
            dir,
            SECRET,
            PRIVATE,
            &Secret::generate(&mut rand::rng()).to_text(),
        )?;
    }

    Ok(keys_missing || secret_missing)
}

/// Writes a file atomically, by renaming a temporary file.
fn write_atomically(dir: &Path, name: &str, mode: u32, text: &str) -> io::Result<()> {
    let temp_path = dir.join(format!(".{name}"));
    let mut file = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(mode)
        .open(&temp_path)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    fs::rename(temp_path, dir.join(name))
}
