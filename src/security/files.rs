//! Reads secrets, keys and certificates, refusing files that other users could have tampered with.
//!
//! A user can tamper with a file if they own it, can write to it, or can rename a directory on its
//! path. The checks follow sshd's `StrictModes` (`safe_path` in OpenSSH's misc.c), with three
//! exceptions:
//!
//! - Directories with the sticky bit are accepted.
//! - Files may also be accessible to the process's groups, because Kubernetes grants a pod access
//!   to its secrets through a group (`fsGroup`).
//! - Read-only mounts are checked less strictly, because a container cannot change their owners or
//!   modes. Files there may have any owner and be world-readable, like Docker secrets. Directories
//!   there are not checked, because Kubernetes creates ConfigMap volumes with mode 2777.
//!
//! Invariant: errors name the path and the problem, but never include file contents.

use std::ffi::OsString;
use std::fs::{File, Metadata};
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{self, Component, Path, PathBuf};

use rustix::fs::{StatVfs, StatVfsMountFlags, fstatvfs, statvfs};

/// Maximum file size.
const BYTES_MAX: u64 = 1 << 20;
/// Read and write permission bits.
const READ: u32 = 0o444;
const WRITE: u32 = 0o222;
/// The sticky bit. In a directory with this bit set, only a file's owner may rename or remove the
/// file.
const STICKY: u32 = 0o1000;
/// Maximum number of symbolic links to follow in a path, as in Linux.
const SYMLINKS_MAX: usize = 40;
/// The path check does not follow symlinks under this directory, because they point to open files,
/// such as pipes, rather than to real paths.
const PROC_DIR: &str = "/proc";

/// An error reading a secret, key, certificate or configuration file.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    /// The file cannot be read.
    #[error("cannot read {path}: {source}", path = .path.display())]
    Unreadable {
        /// The path of the file.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// Other users can read or modify the file.
    #[error("{path} has insecure permissions {mode:03o}: other users can {verb} it; run: {remedy}", path = .path.display())]
    InsecurePermissions {
        /// The path of the file.
        path: PathBuf,
        /// The file's permissions.
        mode: u32,
        /// The access that must be denied to other users: `read` or `modify`.
        verb: &'static str,
        /// The command that fixes the permissions.
        remedy: String,
    },
    /// The file or a directory on its path is owned by another user, who could change the contents.
    #[error("{path} is owned by user {owner}, but must be owned by root or this process's user ({user}); run: chown {user} {path}", path = .path.display())]
    Owner {
        /// The offending file or directory.
        path: PathBuf,
        /// The owner's user ID.
        owner: u32,
        /// The user ID of this process.
        user: u32,
    },
    /// Other users can write to a directory on the path, so they could replace the file.
    #[error("directory {dir} has insecure permissions {mode:03o}: other users could replace {path}; run: chmod go-w {dir}", dir = .dir.display(), path = .path.display())]
    InsecureDirectory {
        /// The offending directory.
        dir: PathBuf,
        /// The file that other users could replace.
        path: PathBuf,
        /// The directory's permissions.
        mode: u32,
    },
    /// The contents are malformed.
    #[error("{path}: {reason}", path = .path.display())]
    Contents {
        /// The path of the file.
        path: PathBuf,
        /// A description of the problem.
        reason: String,
    },
}

impl FileError {
    /// Creates an error for a file with invalid contents.
    pub fn contents(path: &Path, reason: impl std::fmt::Display) -> FileError {
        FileError::Contents {
            path: path.into(),
            reason: reason.to_string(),
        }
    }
}

/// The permission policy enforced on a file.
#[derive(Clone, Copy)]
pub(super) enum Access {
    /// Accessible only to root and this process's user and groups.
    Private,
    /// Readable by anyone, but writable only by root and this process's user and groups.
    Public,
    /// Permissions are set by the service manager and are not checked.
    Managed,
}

/// The user and groups of this process.
struct User {
    id: u32,
    groups: Vec<u32>,
}

impl User {
    fn current() -> User {
        // `getgroups` fails only when out of memory. In that case, use only the primary group.
        let supplementary = rustix::process::getgroups().unwrap_or_default();
        let groups = supplementary
            .into_iter()
            .chain([rustix::process::getegid()]);
        User {
            id: rustix::process::geteuid().as_raw(),
            groups: groups.map(rustix::process::Gid::as_raw).collect(),
        }
    }

    fn is_in_group_of(&self, metadata: &Metadata) -> bool {
        self.groups.contains(&metadata.gid())
    }

    /// Returns the permission bits that apply to untrusted users. Only root, this process's user
    /// and this process's groups are trusted.
    fn untrusted_bits(&self, metadata: &Metadata) -> u32 {
        let is_trusted_group = metadata.gid() == 0 || self.is_in_group_of(metadata);
        metadata.mode() & if is_trusted_group { 0o007 } else { 0o077 }
    }

    /// Returns a shell command that revokes other users' access to the file but keeps it readable
    /// by this process.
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
    let unreadable = |source| FileError::Unreadable {
        path: path.into(),
        source,
    };
    let user = User::current();
    check_path(path, &user)?;

    let file = File::open(path).map_err(unreadable)?;
    // Stat the open file, not the path, to avoid a TOCTOU race.
    let metadata = file.metadata().map_err(unreadable)?;
    let is_mounted_read_only = is_read_only(fstatvfs(&file));
    if !is_mounted_read_only {
        check_owner(path, &metadata, &user)?;
    }

    let (mode, untrusted_bits) = (metadata.mode() & 0o777, user.untrusted_bits(&metadata));
    let insecure = |verb, remedy| FileError::InsecurePermissions {
        path: path.into(),
        mode,
        verb,
        remedy,
    };
    match access {
        Access::Public if untrusted_bits & WRITE != 0 => {
            return Err(insecure("modify", format!("chmod 644 {}", path.display())));
        }
        Access::Private if untrusted_bits & WRITE != 0 => {
            return Err(insecure("modify", user.remedy(path, &metadata)));
        }
        Access::Private if untrusted_bits & READ != 0 && !is_mounted_read_only => {
            return Err(insecure("read", user.remedy(path, &metadata)));
        }
        _ => {}
    }

    let mut bytes = Vec::new();
    file.take(BYTES_MAX + 1)
        .read_to_end(&mut bytes)
        .map_err(unreadable)?;
    if bytes.len() as u64 > BYTES_MAX {
        return Err(FileError::contents(
            path,
            format!("file is larger than {BYTES_MAX} bytes"),
        ));
    }
    shoal_decode::text(&bytes).map_err(|error| FileError::contents(path, error))
}

/// Returns whether a mount is read-only. Permission checks are relaxed on read-only mounts, because
/// `chown` and `chmod` do not work there.
fn is_read_only(mount: rustix::io::Result<StatVfs>) -> bool {
    mount.is_ok_and(|mount| mount.f_flag.contains(StatVfsMountFlags::RDONLY))
}

fn check_owner(path: &Path, metadata: &Metadata, user: &User) -> Result<(), FileError> {
    let owner = metadata.uid();
    if owner == 0 || owner == user.id {
        return Ok(());
    }
    Err(FileError::Owner {
        path: path.into(),
        owner,
        user: user.id,
    })
}

/// Checks every directory on the path to a file, following symbolic links.
fn check_path(path: &Path, user: &User) -> Result<(), FileError> {
    let unreadable = |source| FileError::Unreadable {
        path: path.into(),
        source,
    };
    let absolute = path::absolute(path).map_err(unreadable)?;
    let mut remaining = reversed_components(&absolute);
    let (mut current, mut links) = (PathBuf::from("/"), 0);

    while let Some(component) = remaining.pop() {
        let is_writable = !is_read_only(statvfs(&current));
        if is_writable {
            let directory = current.symlink_metadata().map_err(unreadable)?;
            check_owner(&current, &directory, user)?;
            let mode = directory.mode() & 0o7777;
            if user.untrusted_bits(&directory) & WRITE != 0 && mode & STICKY == 0 {
                return Err(FileError::InsecureDirectory {
                    dir: current,
                    path: path.into(),
                    mode,
                });
            }
        }

        if component == ".." {
            current.pop();
            continue;
        }

        let next = current.join(&component);
        let metadata = next.symlink_metadata().map_err(unreadable)?;
        if !metadata.is_symlink() {
            current = next;
            continue;
        }

        if current.starts_with(PROC_DIR) {
            return Ok(());
        }
        // Check the symlink's owner too. A world-writable directory such as `/tmp` passes the check
        // above if it has the sticky bit, so any user could have created the symlink.
        if is_writable {
            check_owner(&next, &metadata, user)?;
        }

        links += 1;
        if links > SYMLINKS_MAX {
            return Err(unreadable(io::Error::other(
                "too many levels of symbolic links",
            )));
        }
        let target = next.read_link().map_err(unreadable)?;
        if target.is_absolute() {
            current = PathBuf::from("/");
        }
        remaining.extend(reversed_components(&target));
    }
    Ok(())
}

/// Returns the components of a path in reverse order.
fn reversed_components(path: &Path) -> Vec<OsString> {
    let names = path
        .components()
        .filter(|component| matches!(component, Component::Normal(_) | Component::ParentDir));
    names
        .map(|component| component.as_os_str().to_owned())
        .rev()
        .collect()
}
