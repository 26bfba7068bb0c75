//! Runs one round of load with wrk and measures the servers' CPU time.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use shoal_kit::measurements::flag;
use shoal_kit::process::cpu_seconds;

use super::{Subject, value_bytes};

/// Values of at least this size are sent as raw bytes instead of JSON.
const RAW_BYTES_MIN: usize = 64 << 10;

/// The measurements from one round of load against one server setup.
pub(crate) struct Round {
    pub(crate) cpu_us: f64,
    pub(crate) per_second: f64,
    pub(crate) p50_us: f64,
    pub(crate) p99_us: f64,
}

/// The load generator.
pub(crate) struct Load {
    seconds: u32,
    pub(crate) connections: usize,
    /// Whether values are sent as raw bytes instead of JSON.
    pub(crate) is_raw: bool,
    script: PathBuf,
}

impl Load {
    pub(crate) fn new(seconds: u32) -> Load {
        let is_installed = Command::new("wrk").arg("-v").output().is_ok();
        assert!(
            is_installed,
            "wrk is not on PATH; install it with: apt-get install wrk"
        );
        let script = std::env::temp_dir().join("load.lua");
        let (value_bytes, connections) = (value_bytes(), flag("--connections", 64));
        let is_raw = value_bytes >= RAW_BYTES_MIN;
        fs::write(&script, script_text(value_bytes, is_raw))
            .expect("wrk script should be writable");
        Load {
            seconds,
            connections,
            is_raw,
            script,
        }
    }

    pub(crate) fn run(&self, subject: &Subject) -> Round {
        let before = cpu_seconds(&subject.pids);
        let output = Command::new("wrk")
            .args([
                "--threads",
                "1",
                "--connections",
                &self.connections.to_string(),
            ])
            .args(["--duration", &self.seconds.to_string(), "--script"])
            .arg(&self.script)
            .args([&subject.url, "--", subject.method])
            .output()
            .expect("wrk should run");
        let spent = cpu_seconds(&subject.pids) - before;
        let text = String::from_utf8_lossy(&output.stdout);
        let line = text
            .lines()
            .find_map(|line| line.strip_prefix("measured "))
            .unwrap_or_default();
        let numbers: Vec<f64> = line
            .split(' ')
            .filter_map(|number| number.parse().ok())
            .collect();
        let [requests, duration_us, p50_us, p99_us, errors] = numbers[..] else {
            let stderr = String::from_utf8_lossy(&output.stderr);
            panic!(
                "wrk produced no measurement for {}: {}, {text}{stderr}",
                subject.name, output.status
            );
        };
        assert!(
            requests > 0.0 && errors == 0.0,
            "{}: {errors} of {requests} requests failed",
            subject.name
        );
        let cpu_us = spent * 1e6 / requests;
        Round {
            cpu_us,
            per_second: requests / (duration_us / 1e6),
            p50_us,
            p99_us,
        }
    }
}

/// Generates the wrk script. The script builds the request once and reuses it, to minimize wrk's
/// overhead.
fn script_text(value_bytes: usize, is_raw: bool) -> String {
    let (content_type, before, after) = match is_raw {
        true => ("application/octet-stream", "", ""),
        false => ("application/json", r#"{"value":""#, r#""}"#),
    };
    format!(
        r#"
function init(args)
    wrk.method = args[1]
    if args[1] == "PUT" then
        wrk.body = '{before}' .. string.rep("v", {value_bytes}) .. '{after}'
        wrk.headers["Content-Type"] = "{content_type}"
    elseif {is_raw} then
        wrk.headers["Accept"] = "{content_type}"
    end
    local made = wrk.format()
    wrk.request = function() return made end
end

function done(summary, latency, requests)
    local errors = summary.errors
    local failed = errors.connect + errors.read + errors.write + errors.status + errors.timeout
    io.write(string.format("measured %d %d %d %d %d\n", summary.requests, summary.duration,
        latency:percentile(50), latency:percentile(99), failed))
end
"#
    )
}
