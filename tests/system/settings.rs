//! Tests for the config file: precedence among flags, environment variables and the file, how each
//! setting's source is reported, and how the file is reloaded.

use crate::files::{TempDir, secret};
use crate::node::Node;
use crate::process::{Process, WAIT_TIMEOUT, poll, run};

/// Runs `shoal config` with these environment variables and returns its output.
pub(crate) fn config(variables: &[(&str, &str)], flags: &[&str]) -> String {
    let mut process = Process::spawn_with(variables, [&["config"], flags].concat());
    let status = process.wait(WAIT_TIMEOUT);
    assert!(status.success(), "{}", process.log().text());
    process.output().text()
}

/// Returns a setting's value and source from the output of `shoal config`.
pub(crate) fn setting<'a>(text: &'a str, key: &str) -> (&'a str, &'a str) {
    let line = text
        .lines()
        .find_map(|line| line.strip_prefix(key)?.strip_prefix(" = "));
    let (value, source) = line.and_then(|line| line.split_once(" # ")).expect(key);
    (value.trim(), source)
}

#[test]
fn config_prints_the_limits_that_follow_from_the_settings() {
    let text = config(&[], &["--max-memory=400MiB", "--max-body-memory=60MiB"]);
    let text = Vec::from_iter(text.split_whitespace()).join(" ");
    for limit in [
        "in one slot 32.0MiB (max-value-size)",
        "Command or transaction 60.0MiB (max-body-memory)",
        "Script heap 20.0MiB (max-body-memory)",
    ] {
        assert!(text.contains(limit), "{limit}: {text}");
    }
}

#[test]
fn flags_override_variables_which_override_the_file() {
    let dir = TempDir::new();
    let text =
        "copies = 3\ndetection = \"relaxed\"\nmax-memory = \"64MiB\"\njoin = [\"a:1\", \"b:2\"]\n";
    let file = dir.write("shoal.toml", text);
    let variables = [("SHOAL_DETECTION", "fast"), ("SHOAL_COPIES", "2")];
    let printed = config(&variables, &["--config", &file, "--copies", "1"]);

    for (key, value, source) in [
        ("copies", "1", "--copies"),
        ("detection", "\"fast\"", "SHOAL_DETECTION"),
        ("max-memory", "\"64MiB\"", &*file),
        ("join", "[\"a:1\", \"b:2\"]", &*file),
        ("cluster", "\"shoal\"", "default"),
        ("advertise", "\"127.0.0.1:8001\"", "default"),
    ] {
        assert_eq!(
            setting(&printed, key),
            (value, source),
            "{key} in {printed}"
        );
    }
    for key in ["max-value-size", "max-connections"] {
        assert_eq!(
            setting(&printed, key).1,
            "default",
            "{key} depends on the machine"
        );
    }

    let again = dir.write("again.toml", &printed);
    assert!(
        config(&[], &["--check", &again]).contains("is valid"),
        "the output should be a valid config file"
    );
}

#[test]
fn a_secret_is_never_printed() {
    let secret = secret();
    let flags = ["--listen", "0.0.0.0:8001", "--advertise", "192.0.2.1:8001"];
    let printed = config(&[("SHOAL_CLUSTER_SECRET", &secret)], &flags);
    assert!(
        printed.contains("SHOAL_CLUSTER_SECRET") && !printed.contains(&secret),
        "{printed}"
    );
}

#[test]
fn example_config_is_valid_without_its_secret_file() {
    // A copy, because a node refuses a file in a checkout that another user owns.
    let dir = TempDir::new();
    let example = dir.write("shoal.toml", include_str!("../../deploy/shoal.toml"));
    // The example listens on all interfaces, and a host without a network has no address to
    // advertise.
    let advertise = [("SHOAL_ADVERTISE", "192.0.2.1:8001")];
    assert!(config(&advertise, &["--check", &example]).contains("is valid"));
}

#[test]
fn invalid_config_is_rejected_at_startup_and_by_check() {
    let dir = TempDir::new();
    let file = dir.write("shoal.toml", "max-memry = \"1GiB\"\n");
    for arguments in [["node", "--config", &file], ["config", "--check", &file]] {
        let result = run(&arguments);
        assert_eq!(result.code, 2, "{}", result.stderr);
        let expected = format!("{file}: unknown key \"max-memry\"; did you mean max-memory?");
        assert!(result.stderr.contains(&expected), "{}", result.stderr);
    }
    let missing = run(&["node", "--config", "/nowhere/shoal.toml"]);
    assert!(missing.code == 2 && missing.stderr.contains("cannot read /nowhere/shoal.toml"));
}

#[test]
fn reload_applies_dynamic_settings_and_logs_the_rest() {
    let dir = TempDir::new();
    let file = dir.write("shoal.toml", "copies = 2\n");
    let node = Node::start("n1", &["--config", &file]);
    assert!(
        poll(WAIT_TIMEOUT, || node.is_healthy()),
        "{}",
        node.log().tail(8)
    );
    let reload = || run(&["reload", "--node", &node.address.to_string()]);
    let logs_requests = || {
        node.put("key", "value");
        !node.log().with_message("request").is_empty()
    };
    assert!(!logs_requests());

    dir.write(
        "shoal.toml",
        "copies = 3\naccess-log = true\nzone = \"east\"\n",
    );
    let reloaded = reload();
    assert_eq!(
        (reloaded.code, &*reloaded.stdout),
        (0, "n1 reloaded its configuration"),
        "{}",
        reloaded.stderr
    );
    assert!(poll(WAIT_TIMEOUT, logs_requests), "{}", node.log().tail(8));
    let restart_notice = node
        .log()
        .only("changed settings require a restart to take effect");
    assert_eq!(restart_notice["settings"], "copies, zone");

    dir.write("shoal.toml", "copies = 9\n");
    let refused = reload();
    assert_eq!(refused.code, 1);
    assert!(
        refused.stderr.contains("must be an integer from 1 to 8"),
        "{}",
        refused.stderr
    );

    // The node detects a changed file without an explicit reload.
    dir.write("shoal.toml", "copies = 3\nlog = \"off\"\n");
    let is_silent = || {
        let before = node.log().text().len();
        node.put("key", "value");
        std::thread::sleep(std::time::Duration::from_millis(50));
        node.log().text().len() == before
    };
    assert!(poll(WAIT_TIMEOUT, is_silent), "{}", node.log().tail(8));
}
