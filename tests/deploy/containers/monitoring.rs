//! Tests the alert rules and dashboard in `deploy/` against a real Prometheus server.

use std::fs;
use std::net::SocketAddr;
use std::time::Duration;

use serde_json::Value;
use shoal_kit::load::{ALL_KINDS, Keys, Load};
use shoal_kit::process::poll;

use crate::compose::{Compose, address};
use crate::{IMAGE, KEYS, NODES, PER_SECOND, docker, http, output};

/// The name of a test image that contains Debian's Prometheus binary. It starts Prometheus with the
/// same arguments as the official image does.
const PROMETHEUS_IMAGE: &str = "shoal-test-prometheus";
const MAKE_IMAGE: &str = r#"
root=$(mktemp -d) && trap 'rm -rf "$root"' EXIT && binary=$(command -v prometheus) &&
mkdir -m 777 "$root/prometheus" && cp --parents --dereference "$binary" $(ldd "$binary" | grep -o '/[^ ]*') "$root" &&
tar --create --directory "$root" . | docker import --change 'USER 65534' --change 'WORKDIR /prometheus' --change \
  "ENTRYPOINT [\"$binary\", \"--config.file=/etc/prometheus/prometheus.yml\", \"--storage.tsdb.path=/prometheus\"]" - "$0"
"#;
/// How long to wait for an alert to fire. This covers the rule's `for` duration, a few scrapes, and
/// one rule evaluation.
const ALERT_TIMEOUT: Duration = Duration::from_secs(60);

struct Prometheus(SocketAddr);

impl Prometheus {
    /// Calls the Prometheus API and returns the `data` field. Uses HTTP/1.0 to avoid a chunked
    /// response.
    fn get(&self, path: &str) -> Value {
        let request = format!("GET /api/v1/{path} HTTP/1.0\r\n\r\n");
        let response =
            http::exchange(self.0, request.as_bytes()).expect("Prometheus should respond");
        assert_eq!(response.status, 200, "{path}: {}", response.text());
        response.json()["data"].clone()
    }

    /// The names of the firing alerts.
    fn firing(&self) -> Vec<String> {
        let alerts = self.get("alerts")["alerts"]
            .as_array()
            .cloned()
            .unwrap_or_default();
        let firing = alerts.iter().filter(|alert| alert["state"] == "firing");
        let mut names: Vec<_> = firing
            .filter_map(|alert| Some(alert["labels"]["alertname"].as_str()?.to_string()))
            .collect();
        names.sort_unstable();
        names.dedup();
        names
    }

    fn query(&self, expression: &str) -> Vec<Value> {
        let path = format!("query?query={}", http::encode(expression));
        self.get(&path)["result"]
            .as_array()
            .cloned()
            .unwrap_or_default()
    }
}

/// Returns the dashboard's queries, with the Grafana template variables filled in.
fn queries(node: &str) -> Vec<String> {
    let file = concat!(env!("CARGO_MANIFEST_DIR"), "/deploy/grafana/shoal.json");
    let dashboard: Value =
        serde_json::from_str(&fs::read_to_string(file).expect("dashboard should be readable"))
            .expect("dashboard should be valid JSON");
    let panels = dashboard["panels"]
        .as_array()
        .expect("dashboard should have panels")
        .iter();
    let targets = panels
        .filter_map(|panel| panel["targets"].as_array())
        .flatten();
    let fill = |text: &str| {
        text.replace("$job", "shoal")
            .replace("$node", node)
            .replace("$__rate_interval", "30s")
    };
    targets
        .map(|target| fill(target["expr"].as_str().expect("target should have a query")))
        .collect()
}

#[test]
fn alert_rules_pass_their_unit_tests() {
    let file = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/deploy/prometheus/alerts.test.yaml"
    );
    output("promtool", &["test", "rules", file]);
}

#[test]
fn node_failure_alerts_until_recovery_and_every_panel_has_data() {
    output("sh", &["-c", MAKE_IMAGE, PROMETHEUS_IMAGE]);
    let compose = Compose::start(IMAGE, NODES);
    let containers = compose.containers();
    let loaded: Vec<_> = containers.values().take(2).map(|id| address(id)).collect();
    let load = Load::start(
        &Keys::store(KEYS, loaded[0]),
        &loaded,
        PER_SECOND * 2.0,
        ALL_KINDS,
    );
    let prometheus = Prometheus(compose.start_prometheus(PROMETHEUS_IMAGE));
    let is_ready = || {
        http::exchange(prometheus.0, b"GET /-/ready HTTP/1.0\r\n\r\n")
            .is_ok_and(|response| response.status == 200)
    };
    assert!(poll(ALERT_TIMEOUT, is_ready), "Prometheus did not start");
    assert!(
        poll(ALERT_TIMEOUT, || prometheus.query("up == 1").len() == 3),
        "{:?}",
        prometheus.query("up")
    );

    docker(&["pause", &containers[&3]]);
    let expected_alerts = ["ShoalMemberDead", "ShoalNodeDown"];
    assert!(
        poll(ALERT_TIMEOUT, || prometheus.firing() == expected_alerts),
        "{:?}",
        prometheus.firing()
    );
    docker(&["unpause", &containers[&3]]);
    assert!(
        poll(ALERT_TIMEOUT, || prometheus.firing().is_empty()),
        "{:?}",
        prometheus.firing()
    );

    let node = prometheus.query("shoal_joined")[0]["metric"]["node"]
        .as_str()
        .expect("metric should have a node label")
        .to_string();
    let queries = queries(&node);
    assert!(queries.len() > 20, "{queries:?}");
    let empty: Vec<_> = queries
        .iter()
        .filter(|query| prometheus.query(query).is_empty())
        .collect();
    assert!(empty.is_empty(), "no data for {empty:#?}");
    load.stop();
}
