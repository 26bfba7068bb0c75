//! `shoal key`: generates an API key for a client.

use std::fs::{self, OpenOptions};
use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use clap::Args;

use super::{Failure, output};
use crate::decode;
use crate::security::{ApiKeys, FileError, Grant, Right};

#[derive(Args, Debug)]
pub(super) struct KeyArgs {
    /// Client name: 1 to 64 characters from letters, digits, '.', '_' and '-'. An existing client
    /// gets an additional key
    name: String,
    /// Comma-separated rights to grant: read, write, metrics, operate
    #[arg(
        long,
        value_name = "RIGHTS",
        value_delimiter = ',',
        default_value = "read,write"
    )]
    rights: Vec<Right>,
    /// Allow the client to access only the cache keys that start with this prefix; repeatable.
    /// It is literal text, and no pattern [default: all keys]
    #[arg(long, value_name = "PREFIX")]
    prefix: Vec<String>,
    /// Add an entry for the client to this API key file, creating the file if necessary [default:
    /// print the entry to stdout and the key to stderr]
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
}

pub(super) async fn run(args: KeyArgs) -> Result<(), Failure> {
    let issued = Grant::issue(&args.name, &args.rights, &args.prefix, &mut rand::rng());
    let (key, grant) = issued.map_err(|error| Failure::Usage(error.to_string()))?;
    if let Some(file) = &args.file {
        add(file, &grant).map_err(|error| Failure::Usage(error.to_string()))?;
        return output::line(&key).await;
    }
    // Print the API key first, and stop if that fails: the API key file entry is useless without
    // the key.
    output::stderr_line(&format!(
        "API key for {} (save it now; it is not stored anywhere): {key}",
        grant.name
    ))
    .await?;
    output::line(&grant.to_string()).await
}

/// Appends an entry for a client to an API key file.
///
/// # Errors
/// Fails if the file cannot be read or written, or if the new entry would make it invalid. The file
/// is then left unchanged.
fn add(file: &Path, grant: &Grant) -> Result<(), FileError> {
    let unreadable = |source| FileError::Unreadable {
        path: file.into(),
        source,
    };
    let bytes = match fs::read(file) {
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        read => read.map_err(unreadable)?,
    };
    let text = decode::text(&bytes).map_err(|error| FileError::contents(file, error))?;
    if str::from_utf8(&bytes).is_err() {
        let reason = "the file is in UTF-16; save it as UTF-8 to add a key";
        return Err(FileError::contents(file, reason));
    }

    let separator = if text.is_empty() || text.ends_with('\n') {
        ""
    } else {
        "\n"
    };
    let added = format!("{separator}{grant}\n");
    ApiKeys::parse(&format!("{text}{added}")).map_err(|error| FileError::contents(file, error))?;

    let opened = OpenOptions::new()
        .append(true)
        .create(true)
        .mode(0o600)
        .open(file);
    opened
        .and_then(|mut file| {
            file.write_all(added.as_bytes())
                .and_then(|()| file.sync_all())
        })
        .map_err(unreadable)
}
