//! The process's resource limits: memory and open files.

use std::fmt;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;

use rustix::process::{Resource, getrlimit};

/// Returns the limit on open file descriptors, or `None` if there is no limit.
#[must_use]
pub fn open_files_max() -> Option<u64> {
    getrlimit(Resource::Nofile).current
}

/// The memory available to this process, according to the kernel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AvailableMemory {
    /// The available memory, in bytes.
    pub bytes: usize,
    /// Whether a cgroup limits the process to less than the machine's total memory.
    pub is_limited: bool,
}

impl AvailableMemory {
    /// Reads the cgroup memory limits and the machine's total memory. Assumes that there is no
    /// limit if the cgroup files cannot be read.
    #[must_use]
    pub fn read() -> AvailableMemory {
        AvailableMemory::try_read().unwrap_or_else(|| AvailableMemory::with_limit(None))
    }

    /// Like [`AvailableMemory::read`], but returns `None` if a file exists and cannot be read, for
    /// example because the process is out of file descriptors.
    #[must_use]
    pub fn try_read() -> Option<AvailableMemory> {
        let groups = read_if_present(Path::new("/proc/self/cgroup")).ok()?;
        cgroup_limit(&groups, Path::new("/sys/fs/cgroup"))
            .ok()
            .map(AvailableMemory::with_limit)
    }

    fn with_limit(limit: Option<usize>) -> AvailableMemory {
        let machine = machine_bytes();
        match limit.filter(|limit| *limit < machine) {
            Some(bytes) => AvailableMemory {
                bytes,
                is_limited: true,
            },
            None => AvailableMemory {
                bytes: machine,
                is_limited: false,
            },
        }
    }
}

impl fmt::Display for AvailableMemory {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let source = if self.is_limited {
            "the container allows"
        } else {
            "the machine has"
        };
        write!(out, "{source} {}MiB", self.bytes >> 20)
    }
}

#[cfg(target_os = "linux")]
fn machine_bytes() -> usize {
    let system = rustix::system::sysinfo();
    (system.totalram as usize).saturating_mul(system.mem_unit as usize)
}

/// Without a cgroup, the result only serves to reject a `--max-memory` that cannot fit. Assume 1
/// TiB.
#[cfg(not(target_os = "linux"))]
fn machine_bytes() -> usize {
    1 << 40
}

/// Returns the lowest memory limit among a process's cgroups. `groups` is the content of
/// `/proc/PID/cgroup`, and `mount_point` is where the cgroup filesystem is mounted.
///
/// Inside a container, `groups` may list host paths that do not exist under `mount_point`. In that
/// case, the container's limit is read from the root cgroup.
fn cgroup_limit(groups: &str, mount_point: &Path) -> io::Result<Option<usize>> {
    let mut limits = Vec::new();
    for line in groups.lines() {
        let mut fields = line.splitn(3, ':').skip(1);
        let (Some(hierarchy), Some(path)) = (fields.next(), fields.next()) else {
            continue;
        };
        // Above `memory.high`, the kernel throttles a process. In cgroup v1, only `memory.stat`
        // shows the limit of a parent that is outside the container.
        let files = match hierarchy {
            "" => [("memory.max", ""), ("memory.high", "")],
            "memory" => [
                ("memory.limit_in_bytes", ""),
                ("memory.stat", "hierarchical_memory_limit "),
            ],
            _ => continue,
        };

        for group in Path::new(path.trim_start_matches('/')).ancestors() {
            for (file, field) in files {
                let text = read_if_present(&mount_point.join(hierarchy).join(group).join(file))?;
                // An unlimited cgroup needs no special case. cgroup v2 reports `max`, which is not a
                // number. cgroup v1 reports a number larger than any machine's memory.
                let values = text.lines().filter_map(|line| line.strip_prefix(field));
                limits.extend(values.filter_map(|value| value.parse::<usize>().ok()));
            }
        }
    }
    Ok(limits.into_iter().min())
}

/// Reads a file. One that does not exist, or that a sandbox hides, counts as empty.
fn read_if_present(path: &Path) -> io::Result<String> {
    let is_hidden = |error: &io::Error| {
        matches!(
            error.kind(),
            ErrorKind::NotFound | ErrorKind::PermissionDenied
        )
    };
    fs::read_to_string(path).or_else(|error| {
        if is_hidden(&error) {
            Ok(String::new())
        } else {
            Err(error)
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lowest_cgroup_limit_applies() {
        let mount_point = std::env::temp_dir().join(format!("shoal-groups-{}", std::process::id()));
        let write = |file: &str, text: &str| {
            let file = mount_point.join(file);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, text).unwrap();
        };

        write("pod/memory.max", "1000\n");
        write("pod/node/memory.max", "max\n");
        write("memory/memory.limit_in_bytes", "500\n");
        write(
            "memory/docker/memory.limit_in_bytes",
            "9223372036854771712\n",
        );

        let limit = |groups| cgroup_limit(groups, &mount_point).unwrap();
        assert_eq!(limit("0::/pod/node\n"), Some(1000));
        assert_eq!(limit("0::/elsewhere\n"), None);
        assert_eq!(
            limit("5:cpu,cpuacct:/docker\n4:memory:/docker/of-the-host\n"),
            Some(500)
        );
        assert_eq!(limit("4:memory:/\n0::/pod\n"), Some(500));

        write("pod/node/memory.high", "400\n");
        assert_eq!(limit("0::/pod/node\n"), Some(400));
        write(
            "memory/memory.stat",
            "cache 7\nhierarchical_memory_limit 200\n",
        );
        assert_eq!(limit("4:memory:/docker/of-the-host\n"), Some(200));

        fs::remove_dir_all(mount_point).unwrap();
    }
}
