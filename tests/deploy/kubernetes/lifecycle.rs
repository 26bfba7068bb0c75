//! Tests the lifecycle of one Helm release, from install to reinstall, while clients validate every
//! response from the Service.

use std::time::{Duration, Instant};

use shoal_kit::process::poll;

use crate::clients::{Clients, Error, Redis};
use crate::namespace::{Namespace, SMALL};

const INSTALL: &str = "helm install shoal deploy/helm/shoal --wait";
const UPGRADE: &str = "helm upgrade shoal deploy/helm/shoal --reset-then-reuse-values --wait";
/// The number of client requests to wait for after each step. This is enough for every client to
/// check its counter and to open new connections.
const REQUESTS_AFTER: usize = 100;

#[test]
fn release_lifecycle_loses_no_key_and_duplicates_no_increment() {
    let namespace = Namespace::new("lifecycle");
    namespace.run(INSTALL);
    let password = namespace.password();
    let release = Release::new(&namespace, &password);
    release.planned("install", 3, "true");
    release.planned("delete a pod", 3, "kubectl delete pod shoal-1");
    release.step("kill a container", 3, KILL, |error| {
        !matches!(error, Error::Incorrect(_))
    });

    let installed = namespace.pods();
    release.planned(
        "upgrade a setting",
        3,
        &format!("{UPGRADE} --set settings.max-value-size=1MiB"),
    );
    let upgraded = namespace.pods();
    assert!(
        upgraded.iter().all(|pod| !installed.contains(pod)),
        "upgrade should replace all pods"
    );
    release.planned("roll back", 3, "helm rollback shoal --wait");
    let rolled_back = namespace.pods();
    assert!(
        rolled_back.iter().all(|pod| !upgraded.contains(pod)),
        "rollback should replace all pods"
    );

    release.planned("scale to 5", 5, &format!("{UPGRADE} --set replicaCount=5"));
    let scale_down = format!(
        "{UPGRADE} --set replicaCount=3; kubectl wait --for delete pod/shoal-{{3,4}} --timeout 1m"
    );
    release.planned("scale to 3", 3, &scale_down);
    assert_eq!(
        namespace.pods(),
        rolled_back,
        "scaling should not replace pods"
    );

    drop(release);
    namespace.run(
        "helm uninstall shoal --wait; kubectl wait --for delete pod/shoal-{0,1,2} --timeout 1m",
    );
    namespace.run(INSTALL);
    // Check that the old password still works after the reinstall. The new clients also verify that
    // the cache is empty: they report any leftover key or counter as an error.
    Release::new(&namespace, &password).planned("uninstall and install", 3, "true");
}

#[test]
fn deleting_all_pods_keeps_the_keys_with_persistence() {
    const KEYS: usize = 500;
    let namespace = Namespace::new("persistence");
    namespace.run(VOLUMES);
    namespace.run(&format!("{INSTALL} {SMALL} --set persistence.enabled=true"));
    let connect = || {
        namespace.wait_for(3);
        namespace.wait_for_service();
        let redis = Redis::connect(namespace.service(6379), &namespace.password());
        redis.unwrap_or_else(|error| panic!("{error}"))
    };
    let call = |redis: &mut Redis, command: String| {
        let reply = redis.call(&command);
        reply.unwrap_or_else(|error| panic!("{command}: {error}"))
    };

    let mut redis = connect();
    for number in 0..KEYS {
        call(&mut redis, format!("SET key{number} {number}"));
    }
    let before = namespace.pods();
    namespace.run("kubectl delete pod shoal-{0,1,2}");

    let mut redis = connect();
    assert!(namespace.pods().iter().all(|pod| !before.contains(pod)));
    for number in 0..KEYS {
        let value = call(&mut redis, format!("GET key{number}"));
        assert_eq!(value, [Some(number.to_string())]);
    }
}

/// Creates three volumes, because the cluster has no provisioner. They belong to root, like new ones
/// in a cloud.
const VOLUMES: &str = r#"
for number in 0 1 2; do
    mkdir volume-$number
    kubectl create --filename - <<END
apiVersion: v1
kind: PersistentVolume
metadata: {name: volume-$number}
spec:
  capacity: {storage: 10Gi}
  accessModes: [ReadWriteOnce]
  local: {path: "$PWD/volume-$number"}
  nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: Exists}]}]}}
END
done"#;

/// Sends SIGKILL to a node's process, like the OOM killer. The kubelet restarts the container in
/// the same pod.
const KILL: &str = "
    container=$(kubectl get pod shoal-2 --output jsonpath={.status.containerStatuses[0].containerID})
    ctr tasks kill --signal SIGKILL ${container#containerd://}
    kubectl wait pod/shoal-2 --for jsonpath={.status.containerStatuses[0].restartCount}=1 --timeout 1m";

struct Release<'a> {
    namespace: &'a Namespace,
    clients: Clients,
}

impl Release<'_> {
    fn new<'a>(namespace: &'a Namespace, password: &str) -> Release<'a> {
        namespace.wait_for_service();
        let clients = Clients::start(
            namespace.service(8001),
            namespace.service(6379),
            password.into(),
        );
        Release { namespace, clients }
    }

    /// Runs a planned maintenance step, such as an upgrade. Clients may see closed connections
    /// during the step, but no other errors.
    #[track_caller]
    fn planned(&self, name: &str, replicas: usize, script: &str) {
        self.step(name, replicas, script, |error| {
            matches!(error, Error::Closed)
        });
    }

    #[track_caller]
    fn step(&self, name: &str, replicas: usize, script: &str, is_allowed: fn(&Error) -> bool) {
        let started = Instant::now();
        self.namespace.run(script);
        self.namespace.wait_for(replicas);
        let enough = self.clients.requests() + REQUESTS_AFTER;
        assert!(
            poll(Duration::from_secs(60), || self.clients.requests()
                >= enough),
            "{name}: clients are not making progress"
        );

        let (keys, lost) = self.clients.audit();
        let tally = self.clients.take();
        let closed = tally
            .errors
            .iter()
            .filter(|error| matches!(error, Error::Closed))
            .count();
        println!(
            "{name}: {:.0?}, {} requests, {closed} closed connections, {} other errors, {} of {keys} keys lost",
            started.elapsed(),
            tally.requests,
            tally.errors.len() - closed,
            lost.len(),
        );

        let forbidden: Vec<_> = tally
            .errors
            .iter()
            .filter(|error| !is_allowed(error))
            .map(Error::to_string)
            .collect();
        assert!(
            forbidden.is_empty() && lost.is_empty(),
            "{name}: {forbidden:#?}, lost: {lost:?}"
        );
    }
}
