//! The standard Prometheus `process_*` metrics.

use std::fs;
use std::time::Duration;

use prometheus::{IntGauge, Registry};
use rustix::param::{clock_ticks_per_second, page_size};
use rustix::process::{Resource, getrlimit};

use super::{Counter, register};

/// Process metrics. A value that cannot be read is reported as 0.
pub(super) struct Process {
    cpu_seconds: Counter,
    open_files: IntGauge,
    open_files_max: IntGauge,
    virtual_bytes: IntGauge,
    resident_bytes: IntGauge,
    threads: IntGauge,
}

impl Process {
    pub(super) fn register(registry: &Registry) -> Process {
        let gauge = |name: &str, help: &str| register(registry, IntGauge::new(name, help));
        let started = "Start time of the process since unix epoch in seconds.";
        gauge("process_start_time_seconds", started).set(start_time());
        let cpu = "Total user and system CPU time spent in seconds.";
        Process {
            cpu_seconds: register(registry, Counter::new("process_cpu_seconds_total", cpu)),
            open_files: gauge("process_open_fds", "Number of open file descriptors."),
            open_files_max: gauge(
                "process_max_fds",
                "Maximum number of open file descriptors.",
            ),
            virtual_bytes: gauge(
                "process_virtual_memory_bytes",
                "Virtual memory size in bytes.",
            ),
            resident_bytes: gauge(
                "process_resident_memory_bytes",
                "Resident memory size in bytes.",
            ),
            threads: gauge("process_threads", "Number of OS threads in the process."),
        }
    }

    /// Refreshes the metrics with current values.
    pub(super) fn update(&self) {
        let stat = stat();
        let cpu_seconds = (field(&stat, 14) + field(&stat, 15)) / clock_ticks_per_second();
        self.cpu_seconds
            .inc_by(cpu_seconds.saturating_sub(self.cpu_seconds.get()));
        self.open_files.set(open_files() as i64);
        self.open_files_max
            .set(getrlimit(Resource::Nofile).current.unwrap_or(0) as i64);
        self.virtual_bytes.set(field(&stat, 23) as i64);
        self.resident_bytes
            .set(field(&stat, 24) as i64 * page_size() as i64);
        self.threads.set(field(&stat, 20) as i64);
    }
}

/// The resources that this process has used. A value that cannot be read is 0.
#[derive(Clone, Copy, Debug)]
pub struct ProcessUsage {
    /// The resident memory, in bytes.
    pub resident_bytes: usize,
    /// The CPU time spent in user mode.
    pub user: Duration,
    /// The CPU time spent in the kernel.
    pub system: Duration,
}

impl ProcessUsage {
    /// Reads the current values.
    #[must_use]
    pub fn read() -> ProcessUsage {
        let stat = stat();
        let cpu =
            |number| Duration::from_millis(field(&stat, number) * 1000 / clock_ticks_per_second());
        ProcessUsage {
            resident_bytes: field(&stat, 24) as usize * page_size(),
            user: cpu(14),
            system: cpu(15),
        }
    }
}

/// Returns the process start time in Unix seconds.
#[cfg(target_os = "linux")]
fn start_time() -> i64 {
    use rustix::time::{ClockId, clock_gettime};

    // Compute the boot time from the system clocks instead of reading `/proc/stat`, which systemd
    // hides when the service runs with `ProcSubset=pid`.
    let [now, since_boot] =
        [ClockId::Realtime, ClockId::Boottime].map(|clock| clock_gettime(clock).tv_sec);
    now - since_boot + (field(&stat(), 22) / clock_ticks_per_second()) as i64
}

/// Returns the current time in Unix seconds, which is close to the start time when the metrics are
/// registered.
#[cfg(not(target_os = "linux"))]
fn start_time() -> i64 {
    std::time::UNIX_EPOCH
        .elapsed()
        .map_or(0, |now| now.as_secs() as i64)
}

fn open_files() -> u64 {
    let dir = "/proc/self/fd";
    // Since Linux 6.2, the size of `/proc/self/fd` is the number of open files. Older kernels
    // report a size of 0, so fall back to counting the directory entries.
    match fs::metadata(dir).map_or(0, |dir| dir.len()) {
        0 => fs::read_dir(dir).map_or(0, |files| files.count() as u64),
        count => count,
    }
}

fn stat() -> String {
    fs::read_to_string("/proc/self/stat").unwrap_or_default()
}

/// Returns a field of `/proc/self/stat`, numbered as in proc_pid_stat(5).
fn field(stat: &str, number: usize) -> u64 {
    // The second field is the program name in parentheses, and may itself contain spaces and
    // parentheses.
    let fields = stat.rsplit_once(") ").map_or("", |(_, third)| third);
    fields
        .split(' ')
        .nth(number - 3)
        .and_then(|field| field.parse().ok())
        .unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use prometheus::TextEncoder;

    use super::*;

    #[test]
    fn stat_fields_are_counted_after_program_name() {
        let stat = "7 (a) 1 (b) S 4 5 6 7 8 9 10 11 12 13 1234 567";
        assert_eq!(
            [14, 15, 16].map(|number| field(stat, number)),
            [1234, 567, 0]
        );
    }

    #[test]
    fn process_metrics_use_standard_prometheus_names() {
        let registry = Registry::new();
        let process = Process::register(&registry);
        process.update();
        let text = TextEncoder::new()
            .encode_to_string(&registry.gather())
            .unwrap();

        let (comments, values): (Vec<_>, Vec<_>) =
            text.lines().partition(|line| line.starts_with('#'));
        let expected = "\
# HELP process_cpu_seconds_total Total user and system CPU time spent in seconds.
# TYPE process_cpu_seconds_total counter
# HELP process_max_fds Maximum number of open file descriptors.
# TYPE process_max_fds gauge
# HELP process_open_fds Number of open file descriptors.
# TYPE process_open_fds gauge
# HELP process_resident_memory_bytes Resident memory size in bytes.
# TYPE process_resident_memory_bytes gauge
# HELP process_start_time_seconds Start time of the process since unix epoch in seconds.
# TYPE process_start_time_seconds gauge
# HELP process_threads Number of OS threads in the process.
# TYPE process_threads gauge
# HELP process_virtual_memory_bytes Virtual memory size in bytes.
# TYPE process_virtual_memory_bytes gauge";
        assert_eq!(comments.join("\n"), expected);

        let value = |name: &str| -> u64 {
            let line = values
                .iter()
                .find_map(|line| line.strip_prefix(name))
                .unwrap();
            line.trim().parse().unwrap()
        };
        assert!(
            value("process_open_fds") >= 3 && value("process_open_fds") < value("process_max_fds"),
            "{text}"
        );
        assert!(value("process_resident_memory_bytes") > 1 << 20, "{text}");
        assert!(
            value("process_virtual_memory_bytes") >= value("process_resident_memory_bytes"),
            "{text}"
        );
        assert!(value("process_threads") >= 1, "{text}");

        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs();
        assert!(
            (now - 3600..=now + 1).contains(&value("process_start_time_seconds")),
            "{text}"
        );
    }
}
