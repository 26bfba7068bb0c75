use clap::Parser;

use super::*;

#[derive(Parser)]
struct Command {
    #[command(flatten)]
    node: NodeArgs,
}

fn parse(flags: &[&str]) -> Result<Config, String> {
    let all = [&["node"], flags].concat();
    let args = Command::try_parse_from(all)
        .map_err(|error| error.to_string())?
        .node;
    Config::try_from(&args).map_err(|error| error.to_string())
}

#[test]
fn defaults_match_the_documented_api() {
    let config = parse(&[]).unwrap();
    assert_eq!(config.listen.to_string(), "127.0.0.1:8001");
    assert_eq!(config.node.copies.get(), 2);
    assert_eq!(config.node.store.memory_bytes_max, 240 << 20);
    assert_eq!(config.http.value_bytes_max, 8 << 20);
    assert_eq!(config.gossip.detection, Detection::Lan);
    assert_eq!(config.node.request_timeout, Duration::from_secs(2));
    assert_eq!(config.drain_timeout, Duration::from_secs(7));
}

#[test]
fn default_request_timeout_outlasts_failure_detection() {
    for profile in ["fast", "lan", "relaxed"] {
        let node = parse(&["--detection", profile]).unwrap().node;
        assert!(
            node.request_timeout >= 2 * node.detection_timeout,
            "{profile}"
        );
    }
}

#[test]
fn long_machine_names_are_distinct_zones() {
    let zone = |end| {
        parse(&["--zone", &format!(",{}{end}", "host.".repeat(50))])
            .unwrap()
            .zone
            .unwrap()
    };
    assert!(
        zone('a') == zone('a') && zone('a') != zone('b'),
        "{}",
        zone('a')
    );
}

#[test]
fn durations_have_a_unit() {
    let config = parse(&["--request-timeout", "1500ms", "--drain-timeout", "1m"]).unwrap();
    assert_eq!(config.node.request_timeout, Duration::from_millis(1500));
    assert_eq!(config.drain_timeout, Duration::from_secs(60));
    assert_eq!(
        parse(&["--drain-timeout", "0s"]).unwrap().drain_timeout,
        Duration::ZERO
    );
}

#[test]
fn invalid_flag_error_lists_accepted_values() {
    let host_port = "host:port, for example 127.0.0.1:8001 or [::1]:8001";
    for ([flag, given], accepted) in [
        (["--listen", "8001"], host_port),
        (["--join", "::1:8001"], host_port),
        (["--join", "srv:_shoal._tcp.cache.internal"], host_port),
        (["--otlp-endpoint", "https://a"], "OTLP over plain HTTP"),
        (["--id", "a b"], "letters, digits"),
        (
            ["--cluster", "two words"],
            "1-64 printable ASCII characters",
        ),
        (["--copies", "9"], "an integer from 1 to 8"),
        (["--copies", "two"], "an integer from 1 to 8"),
        (
            ["--max-memory", "10K"],
            "a size in bytes, with an optional unit: KiB, MiB, GiB, TiB",
        ),
        (["--max-memory", "10KiB"], "at least 1MiB"),
        (["--max-value-size", "0"], "from 1B to 1GiB"),
        (
            ["--request-timeout", "2"],
            "a number with a unit (ms, s, m or h), from 1s to 60s",
        ),
        (
            ["--drain-timeout", "2h"],
            "a number with a unit (ms, s, m or h), from 0s to 1h",
        ),
        (
            ["--allow-host", "http://a"],
            "a host name without scheme or port",
        ),
        (["--tls-server-name", "a b"], "a host name or an IP address"),
    ] {
        let error = parse(&[flag, given]).unwrap_err();
        for part in [flag, given, accepted] {
            assert!(error.contains(part), "{part:?} not found in {error}");
        }
    }
}

#[test]
fn allowed_hosts_come_from_the_flags() {
    let hosts = |flags: &[&str]| parse(flags).map(|config| config.http.hosts);
    assert_eq!(
        hosts(&["--listen", "[::1]:8001"]).unwrap(),
        Vec::<String>::new()
    );
    assert_eq!(
        hosts(&["--listen", "localhost:8001"]).unwrap(),
        ["localhost"]
    );
    let more = hosts(&["--allow-host", "a.example,b", "--allow-host", "c"]).unwrap();
    assert_eq!(more, ["a.example", "b", "c"]);
    for wrong in ["a:80", "http://a", "*"] {
        assert!(
            hosts(&["--allow-host", wrong])
                .unwrap_err()
                .contains("must be a host name"),
            "{wrong}"
        );
    }
}

#[test]
fn long_host_names_with_different_suffixes_get_distinct_ids() {
    assert_eq!(
        id_for_host("web-1.example", 8001).as_str(),
        "web-1.example-8001"
    );
    assert_eq!(id_for_host("", 8001).as_str(), "node-8001");
    let long = "a-deployment-with-a-name-that-fills-all-of-the-room-there-is-";
    let [a, b] = ["7d4b9", "x2k8q"].map(|end| id_for_host(&format!("{long}{end}"), 65_535));
    assert_ne!(a, b);
    assert_eq!(
        a,
        id_for_host(&format!("{long}7d4b9"), 65_535),
        "the ID should be deterministic"
    );
    assert!(
        a.as_str().len() <= NodeId::BYTES_MAX && a.as_str().starts_with("a-deployment"),
        "{a}"
    );
}

#[test]
fn seeds_can_be_repeated_or_comma_separated() {
    let config = parse(&["--join", "a:1,b:2", "--join", "[::1]:3"]).unwrap();
    assert_eq!(config.node.join, ["a:1", "b:2", "[::1]:3"]);
    assert_eq!(parse(&["--join", "a:1,"]).unwrap().node.join, ["a:1"]);
}
