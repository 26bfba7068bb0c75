//! Checks the chart's objects for the Prometheus Operator. The operator itself does not run.

use serde_json::{Value, json};

use crate::namespace::Namespace;

/// Returns the last object of a template, with monitoring enabled.
fn render(namespace: &Namespace, template: &str, arguments: &str) -> Value {
    // `kubectl label --local` converts YAML to JSON without knowing the kind.
    let printed = namespace.run(&format!(
        "helm template {arguments} deploy/helm/shoal --set existingSecret=shoal,monitoring.enabled=true \
           --show-only templates/{template}.yaml | kubectl label --local --filename - --output json test=true"
    ));
    let last = serde_json::Deserializer::from_str(&printed)
        .into_iter()
        .last();
    last.expect("template should have an object")
        .expect("kubectl output should be JSON")
}

#[test]
fn each_release_alerts_only_on_its_own_cluster() {
    let namespace = Namespace::new("alerts");
    let releases = ["web/cache", "web/sessions", "shop/cache"].map(|release| {
        let (team, name) = release
            .split_once('/')
            .expect("release should have a namespace");
        let arguments = format!("{name} --namespace {team}");
        let monitor = render(&namespace, "monitoring", &arguments);
        let job = monitor["spec"]["endpoints"][0]["relabelings"][0]["replacement"].as_str();
        let job = job
            .expect("ServiceMonitor should set the job")
            .replace("$1", team);
        (job, render(&namespace, "prometheusrule", &arguments))
    });

    // Each cluster has its own ring, and the same three problems.
    let series = releases.iter().enumerate().flat_map(|(index, (job, _))| {
        let labels = format!("job='{job}', instance='{index}'");
        [
            json!({"series": format!("shoal_ring_info{{{labels}, ring='{index}'}}"), "values": "1x5"}),
            json!({"series": format!("shoal_members{{{labels}, status='unhealthy'}}"), "values": "1x5"}),
            json!({"series": format!("shoal_joined{{{labels}}}"), "values": "0x5"}),
            json!({"series": format!("up{{{labels}}}"), "values": "0x5"}),
        ]
    });
    let series: Vec<_> = series.collect();

    for (job, rules) in &releases {
        let alerts = ["ShoalMemberDead", "ShoalNotJoined", "ShoalNodeDown"].map(
            |name| json!({"labels": format!("{{alertname='{name}', job='{job}'}}"), "value": 1}),
        );
        let check = json!({"expr": "count by (alertname, job) (ALERTS)", "eval_time": "4m", "exp_samples": alerts});
        let test = json!({"interval": "1m", "input_series": series, "promql_expr_test": [check]});
        namespace.write("rules.json", &rules["spec"].to_string());
        namespace.write(
            "test.json",
            &json!({"rule_files": ["rules.json"], "tests": [test]}).to_string(),
        );
        namespace.run("promtool test rules test.json");
    }
}

#[test]
fn chart_has_the_dashboard_and_links_to_the_runbooks() {
    let namespace = Namespace::new("dashboard");
    let arguments =
        "shoal --set monitoring.dashboard=true,monitoring.runbookUrl=https://docs.example/shoal";
    let dashboard = render(&namespace, "dashboard", arguments);
    assert_eq!(dashboard["metadata"]["labels"]["grafana_dashboard"], "1");
    assert_eq!(
        dashboard["data"]["shoal.json"],
        include_str!("../../../deploy/grafana/shoal.json")
    );
    let rules = render(&namespace, "prometheusrule", arguments);
    let annotations = &rules["spec"]["groups"][0]["rules"][0]["annotations"];
    assert_eq!(
        annotations["runbook_url"],
        "https://docs.example/shoal#shoalnodedown"
    );
}
