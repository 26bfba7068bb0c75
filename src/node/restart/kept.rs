//! The saved files that a node could not use. A corrected setting may make one useful again.
//!
//! Invariant: only an operator deletes such a file, and only an operator puts it back.

use std::io;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::sleep;
use tracing::warn;

use super::{file, within_timeout};
use crate::runtime::Disk;
use crate::types::UnixMs;

const PREFIX: &str = "replicas.kept-";
/// How often a node checks whether its operator has dealt with the files.
const CHECK_PERIOD: Duration = Duration::from_secs(5);

/// The names of the kept files in the data directory, the oldest first.
#[derive(Default)]
pub(super) struct KeptFiles(Mutex<Vec<String>>);

impl KeptFiles {
    pub(super) fn names(&self) -> Vec<String> {
        self.0.lock().clone()
    }

    /// Renames the saved file, if there is one, and returns its new name.
    pub(super) async fn keep(&self, disk: &dyn Disk, now: UnixMs) -> io::Result<Option<String>> {
        self.keep_file(disk, file::NAME, now).await
    }

    /// The same for a file with another name.
    pub(super) async fn keep_file(
        &self,
        disk: &dyn Disk,
        file: &str,
        now: UnixMs,
    ) -> io::Result<Option<String>> {
        let taken = within_timeout(disk.list()).await?;
        if !taken.iter().any(|name| name == file) {
            return Ok(None);
        }

        let name = (now.0..)
            .map(|ms| format!("{PREFIX}{ms}"))
            .find(|name| !taken.contains(name))
            .expect("a name should be free");
        within_timeout(disk.rename(file, &name)).await?;
        warn!(file = name, "saved file kept under another name");
        Ok(Some(name))
    }

    /// Looks for the files, also of earlier runs. A failure only delays a finding.
    pub(super) async fn refresh(&self, disk: &dyn Disk) {
        if let Ok(mut names) = within_timeout(disk.list()).await {
            names.retain(|name| name.starts_with(PREFIX));
            names.sort_unstable();
            *self.0.lock() = names;
        }
    }

    /// Keeps the names current until no file is left.
    pub(super) async fn follow(&self, disk: &dyn Disk) {
        while !self.0.lock().is_empty() {
            sleep(CHECK_PERIOD).await;
            self.refresh(disk).await;
        }
    }
}
