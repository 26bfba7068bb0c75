//! The data directory, in which a node keeps a file between two runs.
//!
//! Invariant: no call blocks a worker, so a disk that hangs stops only the task that waits for it.

use std::fs::{self, DirBuilder, DirEntry, File, TryLockError};
use std::io::{self, ErrorKind, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures_util::future::BoxFuture;
use rustix::fs::{Access, Mode, OFlags};
use tokio::task::spawn_blocking;

/// The result of a call to a [`Disk`]. Dropping it does not cancel the call.
pub type DiskCall<T> = BoxFuture<'static, io::Result<T>>;

/// A directory of append-only files.
pub trait Disk: Send + Sync {
    /// Reads `bytes` bytes from `offset` on, or fewer at the end of the file. An absent file is an
    /// error of the kind `NotFound`.
    fn read(&self, file: &str, offset: u64, bytes: usize) -> DiskCall<Vec<u8>>;

    /// Appends to a file, which it creates if need be. After an error, the file may have a part of
    /// `bytes`.
    fn append(&self, file: &str, bytes: Vec<u8>) -> DiskCall<()>;

    /// Makes a file outlast a loss of power.
    fn sync(&self, file: &str) -> DiskCall<()>;

    /// Makes a file absent, also after a loss of power.
    fn remove(&self, file: &str) -> DiskCall<()>;

    /// Gives a file another name, also after a loss of power.
    fn rename(&self, file: &str, name: &str) -> DiskCall<()>;

    /// Returns the names of the files.
    fn list(&self) -> DiskCall<Vec<String>>;
}

/// A real directory. It stays locked until this is dropped, and all calls have ended.
pub struct Directory {
    path: PathBuf,
    handle: Arc<File>,
}

/// Why a [`Directory`] cannot be used. Its files are unchanged.
#[derive(Debug, thiserror::Error)]
pub enum DirectoryError {
    /// Another process has its lock.
    #[error("another node is using it, or is still saving; give each node a directory of its own")]
    InUse,
    /// It cannot be created, opened or written.
    #[error("{0}; it must be a directory in which this user can write")]
    Unusable(#[from] io::Error),
}

impl Directory {
    /// Creates the directory if it is absent, and locks it.
    ///
    /// # Errors
    /// See [`DirectoryError`].
    pub fn open(path: &Path) -> Result<Directory, DirectoryError> {
        DirBuilder::new().recursive(true).mode(0o700).create(path)?;
        let handle = File::open(path)?;
        rustix::fs::access(path, Access::WRITE_OK | Access::EXEC_OK).map_err(io::Error::from)?;

        match handle.try_lock() {
            Ok(()) => Ok(Directory {
                path: path.into(),
                handle: Arc::new(handle),
            }),
            Err(TryLockError::WouldBlock) => Err(DirectoryError::InUse),
            Err(TryLockError::Error(error)) => Err(error.into()),
        }
    }

    /// Runs `work` on a thread of its own, with the path of `file` and the directory.
    fn call<T: Send + 'static>(
        &self,
        file: &str,
        work: impl FnOnce(&Path, &File) -> io::Result<T> + Send + 'static,
    ) -> DiskCall<T> {
        let path = self.path.join(file);
        let directory = self.handle.clone();
        let thread = spawn_blocking(move || work(&path, &directory));
        Box::pin(async { thread.await? })
    }
}

impl Disk for Directory {
    fn read(&self, file: &str, offset: u64, bytes: usize) -> DiskCall<Vec<u8>> {
        self.call(file, move |path, _| {
            let mut file = File::open(path)?;
            let left = file.metadata()?.len().saturating_sub(offset);
            let mut read = Vec::with_capacity(left.min(bytes as u64) as usize);
            file.seek(SeekFrom::Start(offset))?;
            file.take(bytes as u64).read_to_end(&mut read)?;
            Ok(read)
        })
    }

    fn append(&self, file: &str, bytes: Vec<u8>) -> DiskCall<()> {
        self.call(file, move |path, _| {
            let mut options = File::options();
            options.append(true).create(true).mode(0o600);
            options.open(path)?.write_all(&bytes)
        })
    }

    fn sync(&self, file: &str) -> DiskCall<()> {
        self.call(file, |path, directory| {
            File::open(path)?.sync_all()?;
            directory.sync_all()
        })
    }

    fn remove(&self, file: &str) -> DiskCall<()> {
        self.call(file, |path, directory| {
            // Freeing the blocks of a large file takes seconds. While it is open, that waits.
            let open = rustix::fs::open(path, OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty());
            match fs::remove_file(path) {
                Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
                _ => directory.sync_all()?,
            }
            spawn_blocking(move || drop(open));
            Ok(())
        })
    }

    fn rename(&self, file: &str, name: &str) -> DiskCall<()> {
        let new = self.path.join(name);
        self.call(file, |path, directory| {
            fs::rename(path, new)?;
            directory.sync_all()
        })
    }

    fn list(&self) -> DiskCall<Vec<String>> {
        self.call("", |path, _| {
            let name = |entry: io::Result<DirEntry>| Ok(entry?.file_name().display().to_string());
            fs::read_dir(path)?.map(name).collect()
        })
    }
}
