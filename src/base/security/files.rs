//! Reads secrets, keys and certificates from files that other users cannot have tampered with.
//!
//! A user who may write a file, owns it, or may rename a folder on its path can choose the secret. The checks are those of sshd's
//! `StrictModes` (`safe_path` in OpenSSH's misc.c), with three exceptions. Sticky folders are accepted. The groups of this
//! process may do what its user may, because Kubernetes gives a pod its secrets that way (`fsGroup`). A file on a read-only mount
//! may belong to any user and be readable by all, as Docker mounts secrets, because neither can be changed from inside. For the
//! same reason a directory on a read-only mount is not checked: the kubelet gives a ConfigMap volume the mode 2777.
//! Invariant: an error names the file or folder and the problem, and repeats nothing of the contents.

use std::ffi::OsString;
use std::fs::{File, Metadata};
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{self, Component, Path, PathBuf};

use rustix::fs::{StatVfs, StatVfsMountFlags, fstatvfs, statvfs};

/// Maximum length of a file.
const BYTES_MAX: u64 = 1 << 20;
/// Permission bits to read and to write.
const READ: u32 = 0o444;
const WRITE: u32 = 0o222;
/// Permission bit of a folder in which only the owner of a file may rename or remove it.
const STICKY: u32 = 0o1000;
/// Maximum number of symbolic links on a path, as in Linux.
const LINKS_MAX: usize = 40;
/// Links in this folder are open files of a process, such as pipes. They have no path to check.
const OPEN_FILES: &str = "/proc";

/// Why a file is unusable.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    /// The file cannot be read.
    #[error("{path} cannot be read: {source}", path = .path.display())]
    Unreadable {
        /// The file.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
    /// Other users could have read or changed the file.
    #[error("{path} has permissions {mode:03o}; only root and the user and groups of this process may {verb} it: {remedy}", path = .path.display())]
    Open {
        /// The file.
        path: PathBuf,
        /// The file's permissions.
        mode: u32,
        /// What other users may do but must not: `read` or `change` the file.
        verb: &'static str,
        /// The command that fixes the permissions.
        remedy: String,
    },
    /// The file, or a folder on its path, belongs to another user, who can change the contents.
    #[error("{path} belongs to user {owner}; it must belong to the user of this process, {user}, or to root: chown {user} {path}", path = .path.display())]
    Owner {
        /// The file, or a folder on its path.
        path: PathBuf,
        /// The user id of the owner.
        owner: u32,
        /// The user id of this process.
        user: u32,
    },
    /// Other users may write to a folder on the path, and so could replace the file.
    #[error("{folder} is on the way to {path} and has permissions {mode:03o}; only root and the user and groups of this process may write to it: chmod go-w {folder}", folder = .folder.display(), path = .path.display())]
    Folder {
        /// The folder.
        folder: PathBuf,
        /// The file that was to be read.
        path: PathBuf,
        /// The folder's permissions.
        mode: u32,
    },
    /// The contents are malformed.
    #[error("{path}: {reason}", path = .path.display())]
    Contents {
        /// The file.
        path: PathBuf,
        /// What is wrong with the contents.
        reason: String,
    },
}

impl FileError {
    /// The file cannot be used as it is, for this reason.
    pub fn contents(path: &Path, reason: impl std::fmt::Display) -> FileError {
        FileError::Contents { path: path.into(), reason: reason.to_string() }
    }
}

/// Which users may have access to a file.
#[derive(Clone, Copy)]
pub(super) enum Access {
    /// Only root, and the user and groups of this process.
    Private,
    /// All users may read it, but only root and the user and groups of this process may change it.
    Public,
    /// The service manager has set the permissions; they are not checked.
    Guarded,
}

/// The user and groups of this process.
struct User {
    id: u32,
    groups: Vec<u32>,
}

impl User {
    fn of_this_process() -> User {
        // `getgroups` fails only when memory is short. Then only the main group counts.
        let further = rustix::process::getgroups().unwrap_or_default();
        let groups = further.into_iter().chain([rustix::process::getegid()]);
        User {
            id: rustix::process::geteuid().as_raw(),
            groups: groups.map(rustix::process::Gid::as_raw).collect(),
        }
    }

    fn is_in_group_of(&self, metadata: &Metadata) -> bool {
        self.groups.contains(&metadata.gid())
    }

    /// The permission bits that apply to users other than root and the user and groups of this process.
    fn others(&self, metadata: &Metadata) -> u32 {
        let is_own = metadata.gid() == 0 || self.is_in_group_of(metadata);
        metadata.mode() & if is_own { 0o007 } else { 0o077 }
    }

    /// The command that closes a file to other users and keeps it readable for this one.
    fn remedy(&self, path: &Path, metadata: &Metadata) -> String {
        let path = path.display();
        if metadata.uid() == self.id {
            format!("chmod 600 {path}")
        } else if self.is_in_group_of(metadata) {
            format!("chmod 640 {path}")
        } else {
            format!("chown {user} {path} && chmod 600 {path}", user = self.id)
        }
    }
}

/// Reads a whole file as text, after checking its path, owner and permissions.
pub(super) fn read(path: &Path, access: Access) -> Result<String, FileError> {
    let unreadable = |source| FileError::Unreadable { path: path.into(), source };
    let user = User::of_this_process();
    check_way(path, &user)?;
    let file = File::open(path).map_err(unreadable)?;
    // Metadata of the open file: its path may name another file by now.
    let metadata = file.metadata().map_err(unreadable)?;
    let is_mounted_read_only = is_read_only(fstatvfs(&file));
    if !is_mounted_read_only {
        check_owner(path, &metadata, &user)?;
    }
    let (mode, others) = (metadata.mode() & 0o777, user.others(&metadata));
    let open = |verb, remedy| FileError::Open { path: path.into(), mode, verb, remedy };
    match access {
        Access::Public if others & WRITE != 0 => {
            return Err(open("change", format!("chmod 644 {}", path.display())));
        }
        Access::Private if others & WRITE != 0 => return Err(open("change", user.remedy(path, &metadata))),
        Access::Private if others & READ != 0 && !is_mounted_read_only => {
            return Err(open("read", user.remedy(path, &metadata)));
        }
        _ => {}
    }
    let mut text = String::new();
    file.take(BYTES_MAX + 1).read_to_string(&mut text).map_err(unreadable)?;
    if text.len() as u64 > BYTES_MAX {
        return Err(FileError::contents(path, format!("longer than {BYTES_MAX} bytes")));
    }
    Ok(text)
}

/// Whether a mount is read-only. Owners and permissions there cannot be changed from inside.
fn is_read_only(mount: rustix::io::Result<StatVfs>) -> bool {
    mount.is_ok_and(|mount| mount.f_flag.contains(StatVfsMountFlags::RDONLY))
}

fn check_owner(path: &Path, metadata: &Metadata, user: &User) -> Result<(), FileError> {
    let owner = metadata.uid();
    if owner == 0 || owner == user.id {
        return Ok(());
    }
    Err(FileError::Owner { path: path.into(), owner, user: user.id })
}

/// Checks every folder on the path to a file, and on the paths that symbolic links lead to.
fn check_way(path: &Path, user: &User) -> Result<(), FileError> {
    let unreadable = |source| FileError::Unreadable { path: path.into(), source };
    let whole = path::absolute(path).map_err(unreadable)?;
    let mut ahead = steps(&whole);
    let (mut at, mut links) = (PathBuf::from("/"), 0);
    while let Some(step) = ahead.pop() {
        let is_writable = !is_read_only(statvfs(&at));
        if is_writable {
            let directory = at.symlink_metadata().map_err(unreadable)?;
            check_owner(&at, &directory, user)?;
            let mode = directory.mode() & 0o7777;
            if user.others(&directory) & WRITE != 0 && mode & STICKY == 0 {
                return Err(FileError::Folder { folder: at, path: path.into(), mode });
            }
        }
        if step == ".." {
            at.pop();
            continue;
        }
        let next = at.join(&step);
        let metadata = next.symlink_metadata().map_err(unreadable)?;
        if !metadata.is_symlink() {
            at = next;
            continue;
        }
        if at.starts_with(OPEN_FILES) {
            return Ok(());
        }
        // In a sticky folder any user can make a link, so the link's owner has to be checked, too.
        if is_writable {
            check_owner(&next, &metadata, user)?;
        }
        links += 1;
        if links > LINKS_MAX {
            return Err(unreadable(io::Error::other("too many links")));
        }
        let target = next.read_link().map_err(unreadable)?;
        if target.is_absolute() {
            at = PathBuf::from("/");
        }
        ahead.extend(steps(&target));
    }
    Ok(())
}

/// The names in a path in reverse order.
fn steps(path: &Path) -> Vec<OsString> {
    let names = path.components().filter(|step| matches!(step, Component::Normal(_) | Component::ParentDir));
    names.map(|step| step.as_os_str().to_owned()).rev().collect()
}
