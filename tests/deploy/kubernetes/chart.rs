//! Renders the Helm chart with various values, validates the objects against the API server, and
//! checks their contents.

use serde_json::{Value, json};
use shoal_kit::process::run;

use crate::clients::Redis;
use crate::guide::readme_yaml;
use crate::namespace::{Namespace, ROOT, SMALL};

/// The objects rendered from the chart, after the API server has validated them and filled in
/// defaults.
struct Rendered(Vec<Value>);

impl Rendered {
    #[track_caller]
    fn new(namespace: &Namespace, arguments: &str) -> Rendered {
        let printed = namespace.run(&format!(
            "helm template --dry-run=server {arguments} | kubectl create --dry-run=server --output json --filename -"
        ));
        let objects = serde_json::Deserializer::from_str(&printed).into_iter();
        Rendered(
            objects
                .map(|object| object.expect("kubectl output should be JSON"))
                .collect(),
        )
    }

    fn with_values(namespace: &Namespace, values: &str) -> Rendered {
        namespace.write("values.yaml", values);
        Rendered::new(namespace, "shoal deploy/helm/shoal --values values.yaml")
    }

    /// Returns the first object of the given kind, or null.
    fn get(&self, kind: &str) -> &Value {
        self.0
            .iter()
            .find(|object| object["kind"] == kind)
            .unwrap_or(&Value::Null)
    }

    fn pod(&self) -> &Value {
        &self.get("StatefulSet")["spec"]["template"]
    }

    fn names(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(|object| {
            object["metadata"]["name"]
                .as_str()
                .expect("object should have a name")
        })
    }
}

#[test]
fn plain_manifests_match_the_chart() {
    let namespace = Namespace::new("manifests");
    namespace.run("helm lint --strict deploy/helm/shoal; deploy/kubernetes/render.sh rendered");
    for file in ["base/shoal.yaml", "monitored/monitoring.yaml"] {
        let rendered = namespace.run(&format!("cat rendered/{file}"));
        assert!(
            rendered == namespace.run(&format!("cat deploy/kubernetes/{file}")),
            "{file} is out of date; run `make manifests`"
        );
        assert!(
            !rendered.contains("kind: Secret"),
            "{file} must not contain a Secret"
        );
    }
}

#[test]
fn values_files_have_the_settings_of_their_uses() {
    let namespace = Namespace::new("uses");
    for (name, is_kept) in [("cache", false), ("sessions", true), ("queues", true)] {
        let chart = "deploy/helm/shoal";
        let arguments = format!("shoal {chart} --values {chart}/values-{name}.yaml");
        let rendered = Rendered::new(&namespace, &arguments);

        let settings = rendered.get("ConfigMap")["data"].to_string();
        let claims = &rendered.get("StatefulSet")["spec"]["volumeClaimTemplates"];
        assert!(settings.contains("quorum = 2"), "{settings}");
        assert_eq!(settings.contains("noeviction"), is_kept, "{name}");
        assert_eq!(claims.is_array(), is_kept, "{name}");
    }
}

#[test]
fn memory_request_sizes_the_cache_and_its_volume() {
    let namespace = Namespace::new("request");
    let rendered = Rendered::with_values(
        &namespace,
        "{resources: {requests: {memory: 2Gi}, limits: null}, persistence: {enabled: true}, global: {storageClass: fast}}",
    );

    let settings = rendered.get("ConfigMap")["data"]["shoal.toml"].to_string();
    assert!(
        settings.contains(r#"max-memory = \"1372MiB\""#),
        "{settings}"
    );
    let claim = &rendered.get("StatefulSet")["spec"]["volumeClaimTemplates"][0]["spec"];
    assert_eq!(claim["resources"]["requests"]["storage"], "2Gi");
    assert_eq!(claim["storageClassName"], "fast");
}

#[test]
fn chart_refuses_the_settings_that_a_node_refuses() {
    const VALUES: [(&str, &str); 8] = [
        (
            "max-memory max-body-memory max-value-size",
            "1G 512m 0 10KiB 1MiB 1.5gib 2GB 2TiB lots",
        ),
        (
            "request-timeout join-timeout stop-delay",
            "3 0 500ms 1.5s 1m30s 1h 61m soon",
        ),
        (
            "body-timeout header-timeout idle-timeout drain-timeout repair-delay slow-log-threshold",
            "0 1h 2h",
        ),
        ("copies threads ordered-commands", "0 8 9 256 257 1025"),
        (
            "quorum max-event-streams max-connections max-connections-per-address max-requests",
            "0 65536 100001 1000001",
        ),
        ("eviction-policy", "ALLKEYS-LRU allkeys-lfu"),
        ("detection log-format", "JSON lan yes"),
        ("log", "warning warnings shoal::gossip=debug"),
    ];
    let namespace = Namespace::new("settings");
    for (keys, values) in VALUES {
        for key in keys.split(' ') {
            for value in values.split(' ') {
                let rendered = namespace.run(&format!(
                    "helm template shoal deploy/helm/shoal --set existingSecret=s,settings.{key}={value} \
                     >/dev/null 2>&1 && echo accepted || true"
                ));
                let is_accepted = run(&["config", &format!("--{key}={value}")]).code == 0;
                assert_eq!(rendered.contains("accepted"), is_accepted, "{key}={value}");
            }
        }
    }
}

#[test]
fn subchart_names_do_not_collide_with_the_parent() {
    let namespace = Namespace::new("subchart");
    namespace.run("mkdir -p parent/charts; cp -rL deploy/helm/shoal parent/charts");
    let chart = format!(
        "apiVersion: v2\nname: parent\nversion: 1.0.0{}",
        readme_yaml("As a subchart")
    );
    namespace.write("parent/Chart.yaml", &chart);

    for release in ["web", "shoal-web"] {
        let rendered = Rendered::new(
            &namespace,
            &format!("{release} parent --set shoal.enabled=true,global.domain=example"),
        );
        assert!(
            rendered
                .names()
                .all(|name| name.starts_with(&format!("{release}-shoal")))
        );
        assert!(
            rendered
                .names()
                .any(|name| name == format!("{release}-shoal-app"))
        );
    }
}

#[test]
fn the_longest_release_names_give_valid_and_distinct_names() {
    let namespace = Namespace::new("names");
    let [first, second] = ["a", "b"].map(|last| {
        let rendered = Rendered::new(
            &namespace,
            &format!("{}{last} deploy/helm/shoal", "r".repeat(52)),
        );
        rendered.get("StatefulSet")["metadata"]["name"]
            .as_str()
            .expect("StatefulSet should have a name")
            .to_string()
    });
    // Kubernetes appends 11 characters to the StatefulSet name to form the
    // `controller-revision-hash` label, which is limited to 63 characters. A dry run does not check
    // this limit, so check it here.
    assert!(
        first.len() + 11 <= 63 && first != second,
        "{first}, {second}"
    );
}

#[test]
fn unknown_and_mistyped_values_are_rejected() {
    let namespace = Namespace::new("schema");
    let mistakes = [
        "replicas=5",
        "image=shoal",
        "image.name=shoal",
        "monitoring=true",
        "settings.max-memroy=1GiB",
        "settings.join=a",
    ];
    for mistake in mistakes {
        let error = namespace.error_of(&format!(
            "helm template shoal deploy/helm/shoal --set {mistake}"
        ));
        assert!(error.contains("schema"), "{mistake}: {error}");
    }
}

#[test]
fn the_schema_has_every_setting_that_the_chart_does_not_own() {
    let owned =
        "listen advertise id zone join data-dir cluster-secret-file api-keys-file redis-sentinel-listen redis-cluster-listen".split(' ');
    let schema = std::fs::read_to_string(format!("{ROOT}/deploy/helm/shoal/values.schema.json"))
        .expect("schema should be readable");
    let schema: Value = serde_json::from_str(&schema).expect("schema should be valid JSON");
    let listed = schema["properties"]["settings"]["properties"]
        .as_object()
        .expect("schema should list the settings");
    let mut known: Vec<_> = listed.keys().map(String::as_str).chain(owned).collect();

    let config = run(&["config"]).stdout;
    // Each setting is printed as `NAME = VALUE` or `# NAME is not set.`
    let lines = config
        .lines()
        .filter(|line| !line.starts_with('#') || line.ends_with(" is not set."));
    let mut settings: Vec<_> = lines
        .filter_map(|line| line.trim_start_matches("# ").split_whitespace().next())
        .collect();

    known.sort_unstable();
    settings.sort_unstable();
    assert_eq!(
        known, settings,
        "values.schema.json and `shoal config` differ"
    );
}

#[test]
fn conventional_values_reach_the_pods() {
    let namespace = Namespace::new("values");
    let term = json!({"matchExpressions": [{"key": "pool", "operator": "Exists"}]});
    let affinity = json!({"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [term]}}});
    let values = json!({
        "replicaCount": 4,
        "image": {"repository": "registry.example/cache", "tag": "2", "pullPolicy": "Never"},
        "podAnnotations": {"team": "web"},
        "podLabels": {"tier": "cache"},
        "priorityClassName": "system-cluster-critical",
        "affinity": affinity,
        "monitoring": {"enabled": false},
    });

    let rendered = Rendered::with_values(&namespace, &values.to_string());
    let (metadata, spec) = (&rendered.pod()["metadata"], &rendered.pod()["spec"]);
    assert_eq!(rendered.get("StatefulSet")["spec"]["replicas"], 4);
    assert!(
        rendered.get("ConfigMap")["data"]["shoal.toml"]
            .to_string()
            .contains("quorum = 3")
    );
    assert_eq!(spec["containers"][0]["image"], "registry.example/cache:2");
    assert_eq!(spec["containers"][0]["imagePullPolicy"], "Never");
    assert_eq!(metadata["annotations"]["team"], "web");
    assert_eq!(metadata["labels"]["tier"], "cache");
    assert_eq!(spec["priorityClassName"], "system-cluster-critical");
    assert_eq!(spec["affinity"], affinity);

    // The selectors of the Services and the PodDisruptionBudget must not match the `helm test` pod.
    let component = "app.kubernetes.io/component";
    assert_ne!(
        rendered.get("Pod")["metadata"]["labels"][component],
        rendered.get("Service")["spec"]["selector"][component]
    );
}

#[test]
fn labels_account_sidecars_and_source_ranges_reach_their_objects() {
    let namespace = Namespace::new("platform");
    let values = json!({
        "commonLabels": {"team": "web", "app.kubernetes.io/name": "ignored"},
        "serviceAccount": {"create": true, "annotations": {"role": "cache"}},
        "extraContainers": [{"name": "exporter", "image": "exporter:1"}],
        "service": {"type": "LoadBalancer", "loadBalancerSourceRanges": ["10.0.0.0/8"]},
    });
    namespace.write("values.yaml", &values.to_string());

    // A dry run creates no service account, so it would reject the test pod.
    let rendered = Rendered::new(
        &namespace,
        "shoal deploy/helm/shoal --values values.yaml --skip-tests",
    );
    for object in rendered.0.iter().chain([rendered.pod()]) {
        let labels = &object["metadata"]["labels"];
        assert!(
            labels["team"] == "web" && labels["app.kubernetes.io/name"] == "shoal",
            "{object}"
        );
    }

    let account = &rendered.get("ServiceAccount")["metadata"];
    assert_eq!(account["annotations"]["role"], "cache");
    assert_eq!(
        rendered.pod()["spec"]["serviceAccountName"],
        account["name"]
    );
    assert_eq!(rendered.pod()["spec"]["containers"][1]["name"], "exporter");
    assert_eq!(
        rendered.get("Service")["spec"]["loadBalancerSourceRanges"],
        json!(["10.0.0.0/8"])
    );
}

#[test]
fn image_has_the_global_registry_and_a_numeric_tag() {
    let namespace = Namespace::new("image");
    for repository in ["team/cache", "registry.example:5000/team/cache"] {
        let image = json!({"repository": repository, "tag": 20_261_231});
        let values = json!({"global": {"imageRegistry": "mirror.example"}, "image": image});
        let rendered = Rendered::with_values(&namespace, &values.to_string());
        assert_eq!(
            rendered.pod()["spec"]["containers"][0]["image"],
            "mirror.example/team/cache:20261231"
        );
    }
}

#[test]
fn openshift_can_assign_the_user_id() {
    let rendered = Rendered::with_values(&Namespace::new("openshift"), readme_yaml("OpenShift"));
    let expected = json!({"runAsNonRoot": true, "seccompProfile": {"type": "RuntimeDefault"}});
    assert_eq!(rendered.pod()["spec"]["securityContext"], expected);
}

#[test]
fn the_network_policy_can_be_widened_or_turned_off() {
    let namespace = Namespace::new("policy");
    let peer = json!({"namespaceSelector": {"matchLabels": {"team": "web"}}});
    let values = json!({"networkPolicy": {"extraFrom": [peer]}, "sentinel": {"enabled": true}, "redisCluster": {"enabled": true}});
    let rendered = Rendered::with_values(&namespace, &values.to_string());
    let ports = [8001, 6380, 26379].map(|port| json!({"port": port, "protocol": "TCP"}));
    assert_eq!(
        rendered.get("NetworkPolicy")["spec"]["ingress"][1],
        json!({"from": [{"podSelector": {}}, peer], "ports": ports})
    );
    assert!(
        Rendered::with_values(&namespace, "networkPolicy: {enabled: false}")
            .get("NetworkPolicy")
            .is_null()
    );
}

#[test]
fn rendering_without_a_cluster_generates_no_credentials() {
    let error = Namespace::new("offline").error_of("helm template shoal deploy/helm/shoal");
    assert!(error.contains("existingSecret is required"), "{error}");
}

#[test]
fn install_into_a_new_namespace_generates_credentials() {
    Namespace::new("creator").run(
        "helm install shoal deploy/helm/shoal --namespace created --create-namespace --set replicaCount=0
         kubectl get secret shoal shoal-app --namespace created
         kubectl delete namespace created --wait=false",
    );
}

#[test]
fn rendering_is_deterministic_with_an_existing_secret() {
    let namespace = Namespace::new("existing");
    let render = || {
        namespace
            .run("helm template shoal deploy/helm/shoal --set existingSecret=mine,monitoring.enabled=true")
    };
    let rendered = render();
    assert_eq!(rendered, render());
    assert!(
        !rendered.contains("kind: Secret") && !rendered.contains("secretName: shoal"),
        "{rendered}"
    );
    assert!(
        rendered.contains("{name: mine, key: metrics-key}")
            && rendered.contains("alert: ShoalNodeDown"),
        "{rendered}"
    );
}

#[test]
fn the_service_has_the_sentinel_and_cluster_ports() {
    let namespace = Namespace::new("ports");
    namespace.run(&format!(
        "helm install shoal deploy/helm/shoal {SMALL} --set replicaCount=1,sentinel.enabled=true,redisCluster.enabled=true --wait"
    ));
    namespace.wait_for_service();

    let (pod, password) = (
        namespace.run("kubectl get pod shoal-0 --output jsonpath={.status.podIP}"),
        namespace.password(),
    );
    let call = |port, command| {
        Redis::connect(namespace.service(port), &password)
            .and_then(|mut redis| redis.call(command))
            .expect("Redis command should succeed")
    };

    assert_eq!(
        call(26379, "SENTINEL GET-MASTER-ADDR-BY-NAME mymaster"),
        [Some(pod.clone()), Some("8001".into())]
    );
    assert_eq!(
        call(6380, "CLUSTER SLOTS")[2..4],
        [Some(pod), Some("6380".into())]
    );
}

#[test]
fn zone_is_the_label_of_the_pod_or_else_its_machine() {
    let namespace = Namespace::new("zones");
    // Kubernetes 1.34 does not set the label yet.
    for (name, values) in [
        ("shoal", ""),
        (
            "shoal-east",
            r",'podLabels.topology\.kubernetes\.io/zone=east'",
        ),
    ] {
        namespace.run(&format!(
            "helm install {name} deploy/helm/shoal {SMALL} --set replicaCount=1{values} --wait"
        ));
    }

    let zone = |pod| {
        namespace.run(&format!(
            "kubectl exec {pod} -- /shoal nodes | awk 'NR == 2 {{ printf $3 }}'"
        ))
    };
    assert_eq!(
        zone("shoal-0"),
        namespace.run("kubectl get pod shoal-0 --output jsonpath={.spec.nodeName}")
    );
    assert_eq!(zone("shoal-east-0"), "east");
}
