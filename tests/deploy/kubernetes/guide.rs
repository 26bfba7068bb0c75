//! Checks that the documented Kubernetes commands work as written. The commands come from
//! `docs/deploy.md` and from the Helm chart's README and install notes.

use std::time::Duration;

use shoal_kit::process::{binary, poll};

use crate::clients::{Clients, Error, Redis};
use crate::namespace::{Namespace, SMALL};

const README: &str = include_str!("../../../deploy/helm/shoal/README.md");

/// How long to wait for an updated Secret to reach a node. The commands in `docs/deploy.md`
/// annotate the pods to make the kubelet deliver it immediately. Delivery otherwise takes a minute
/// or more, so this timeout catches a missing annotation.
const KEY_DELIVERY: Duration = Duration::from_secs(45);

/// The shell code blocks in the "Kubernetes" section of `docs/deploy.md`. This struct must hold
/// every block, or the tests that use it will fail.
struct Guide {
    install: &'static str,
    upgrade: &'static str,
    add_key: &'static str,
    revoke_key: &'static str,
    rotate_key: [&'static str; 3],
    uninstall: &'static str,
    without_helm: &'static str,
}

fn guide() -> Guide {
    let blocks = code_blocks(include_str!("../../../docs/deploy.md"), "Kubernetes", "sh");
    let [
        install,
        upgrade,
        add_key,
        revoke_key,
        rotate_key @ ..,
        uninstall,
        without_helm,
    ]: [_; 9] = blocks
        .try_into()
        .expect("guide should have nine command blocks");
    Guide {
        install,
        upgrade,
        add_key,
        revoke_key,
        rotate_key,
        uninstall,
        without_helm,
    }
}

/// Returns the `language` code blocks under the heading `## {section}` in a Markdown page.
fn code_blocks(page: &'static str, section: &str, language: &str) -> Vec<&'static str> {
    let (_, rest) = page
        .split_once(&format!("\n## {section}\n"))
        .expect("section should exist");
    let section = rest
        .split("\n## ")
        .next()
        .expect("section should have a body");
    section
        .split("```")
        .skip(1)
        .step_by(2)
        .filter_map(|block| block.strip_prefix(language))
        .collect()
}

/// Returns the first YAML block in a section of the chart's README.
pub(crate) fn readme_yaml(section: &str) -> &'static str {
    code_blocks(README, section, "yaml")[0]
}

#[test]
fn helm_commands_in_the_guide_work() {
    let (namespace, guide) = (Namespace::new("guide"), guide());
    namespace.run("kubectl label namespace guide pod-security.kubernetes.io/enforce=restricted");
    let printed = namespace.run(guide.install);
    assert!(printed.ends_with(&format!(
        "redis://default:{}@shoal.guide.svc:6379",
        namespace.password()
    )));
    namespace.run(guide.upgrade);
    let settings =
        namespace.run("kubectl exec shoal-4 -- /shoal config --config /etc/shoal/shoal.toml");
    assert!(
        settings.contains("\nquorum = 3 ") && settings.contains("request-timeout = \"3s\""),
        "{settings}"
    );

    let refusal = namespace.error_of(
        "helm upgrade shoal deploy/helm/shoal --reset-then-reuse-values --set settings.copies=3",
    );
    assert!(
        refusal.contains("cannot change in a running cluster"),
        "{refusal}"
    );
    namespace.run(guide.uninstall);
    assert_eq!(
        namespace.run("kubectl get secrets,services,statefulsets --output name"),
        ""
    );
}

#[test]
fn the_plain_manifests_work_and_helm_can_take_over_their_secret() {
    let namespace = Namespace::new("plain");
    let printed = namespace.run(&format!(
        "shoal() {{ '{}' \"$@\"; }}\n{}",
        binary(),
        guide().without_helm
    ));
    assert!(printed.contains("shoal-0-8001"), "{printed}");
    namespace.wait_for(3);
    namespace.run("kubectl apply -k deploy/kubernetes/large --dry-run=server");
    namespace.run("kubectl kustomize deploy/kubernetes/monitored");

    namespace.run("kubectl delete -k deploy/kubernetes/base");
    let notes = namespace.run("helm install shoal deploy/helm/shoal --set replicaCount=0");
    assert!(!notes.contains("shoal-app"), "{notes}");
    assert_eq!(
        namespace.secret("shoal", "admin-key"),
        namespace.run("cat access/admin-key")
    );
}

#[test]
fn repeated_syncs_keep_the_credentials() {
    let namespace = Namespace::new("sync");
    let create_secrets = code_blocks(README, "Argo CD", "sh")[0];
    namespace.run(create_secrets);
    let secrets = || namespace.run("kubectl get secret shoal shoal-app --output yaml");
    let created = secrets();
    for _ in 0..2 {
        namespace.run(&format!(
            "helm template shoal deploy/helm/shoal --skip-tests {SMALL} --set replicaCount=1,existingSecret=shoal |
             kubectl apply --filename -"
        ));
    }
    namespace.error_of(create_secrets);
    assert_eq!(secrets(), created);
    namespace.wait_for(1);
    namespace.wait_for_service();
    let url = namespace.secret("shoal-app", "url");
    assert_eq!(
        namespace.run(&format!("redis-cli -u {url} set greeting hello")),
        "OK\n"
    );
}

#[test]
fn install_notes_let_an_application_pod_set_a_key() {
    let namespace = Namespace::new("notes");
    namespace.run("kubectl label namespace notes pod-security.kubernetes.io/enforce=restricted");
    let notes = namespace.run(&format!("helm install cache deploy/helm/shoal {SMALL}"));
    let commands: Vec<_> = notes
        .lines()
        .filter(|line| line.starts_with("    "))
        .collect();
    let printed = namespace.run(&commands.join("\n"));
    assert!(printed.trim_end().ends_with("hello"), "{printed}");

    let keys = namespace.secret("cache-shoal", "api-keys");
    assert!(
        keys.lines()
            .any(|line| line.starts_with("app ") && line.ends_with(" read,write")),
        "{keys}"
    );
}

#[test]
fn a_rollback_restores_no_revoked_key_with_server_side_apply() {
    revoke_and_roll_back("revoke-server", "--server-side=true");
}

/// Covers client-side apply (`--server-side=false`), which is what Helm 3 uses.
#[test]
fn a_rollback_restores_no_revoked_key_with_client_side_apply() {
    revoke_and_roll_back("revoke-client", "--server-side=false");
}

fn revoke_and_roll_back(name: &str, mode: &str) {
    let (namespace, guide) = (Namespace::new(name), guide());
    namespace.run(&format!(
        "helm install shoal deploy/helm/shoal {SMALL} --set replicaCount=1 --wait {mode}"
    ));
    let service = namespace.service(8001);

    let printed = namespace.run(&format!("exec 2>&1{}", guide.add_key));
    let key = printed
        .split_whitespace()
        .find(|word| word.starts_with("web."))
        .expect("new key should be printed");
    assert!(
        poll(KEY_DELIVERY, || Redis::connect(service, key).is_ok()),
        "the new key is not accepted"
    );

    // Create Helm revision 2 while the API key is still valid. The test then revokes the key, and
    // checks that rolling back to revision 2 or revision 1 does not restore it.
    namespace.run(&format!(
        "helm upgrade shoal deploy/helm/shoal --reset-then-reuse-values --set settings.log=warn {mode}"
    ));

    namespace.run(guide.revoke_key);
    namespace.run(&guide.revoke_key.replace("^web ", "^app "));
    let revoked = namespace.secret("shoal", "api-keys");
    assert!(
        !revoked.contains("web ") && !revoked.contains("app "),
        "{revoked}"
    );

    namespace.run(&format!(
        "helm upgrade shoal deploy/helm/shoal --reset-then-reuse-values --set settings.log=info {mode}"
    ));
    for revision in [2, 1] {
        namespace.run(&format!("helm rollback shoal {revision} --wait {mode}"));
        assert_eq!(
            namespace.secret("shoal", "api-keys"),
            revoked,
            "after the rollback to {revision}"
        );
    }

    let is_rejected = || matches!(Redis::connect(service, key), Err(Error::Refused(reason)) if reason.starts_with("WRONGPASS"));
    assert!(
        poll(KEY_DELIVERY, is_rejected),
        "the revoked key is still accepted"
    );
}

#[test]
fn rotating_the_key_of_the_applications_fails_no_request() {
    let namespace = Namespace::new("rotate");
    let [add, publish, revoke] = guide().rotate_key;
    namespace.run(&format!(
        "helm install shoal deploy/helm/shoal {SMALL} --wait"
    ));
    namespace.wait_for(3);
    namespace.wait_for_service();
    let service = namespace.service(8001);

    let wait_for_reloads = |count: usize| {
        let logs = || {
            namespace.run("kubectl logs --selector app.kubernetes.io/name=shoal --tail -1; sleep 1")
        };
        assert!(poll(KEY_DELIVERY, || logs()
            .matches("configuration reloaded")
            .count()
            >= count));
    };

    let stop = |clients: Clients| {
        let tally = clients.take();
        println!(
            "key rotation: {} requests, {} errors",
            tally.requests,
            tally.errors.len()
        );
        assert!(
            tally.requests > 0 && tally.errors.is_empty(),
            "{:?}",
            tally.errors
        );
    };

    let old_key = namespace.password();
    let clients = Clients::start(service, service, old_key.clone());
    namespace.run(&format!("{add}declare -p key old_lines > variables"));
    wait_for_reloads(3);
    namespace.run(&format!("source ./variables{publish}"));
    stop(clients);

    // New clients expect an empty cache.
    let url = namespace.secret("shoal-app", "url");
    assert!(!url.contains(&old_key));
    assert_eq!(
        namespace.run(&format!("redis-cli -u {url} flushall")),
        "OK\n"
    );
    let clients = Clients::start(service, service, namespace.password());
    namespace.run(&format!("source ./variables{revoke}"));
    wait_for_reloads(6);
    let refused = Redis::connect(service, &old_key);
    assert!(matches!(refused, Err(Error::Refused(reason)) if reason.starts_with("WRONGPASS")));
    stop(clients);
}

#[test]
fn readme_tls_example_works() {
    let namespace = Namespace::new("tls");
    let values = readme_yaml("TLS").replace(".default.", ".tls.");
    namespace.write("values.yaml", &values);
    // Create a TLS Secret with the same file names that cert-manager uses.
    namespace.run(&format!(
        "certificate() {{ openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes \"$@\"; }}
         certificate -subj /CN=authority -keyout ca.key -out ca.crt
         certificate -subj /CN=shoal -keyout tls.key -out tls.crt -CA ca.crt -CAkey ca.key \
           -addext basicConstraints=CA:FALSE -addext subjectAltName=DNS:shoal.tls.svc
         kubectl create secret generic shoal-tls --from-file=ca.crt --from-file=tls.crt --from-file=tls.key
         helm install shoal deploy/helm/shoal --values values.yaml {SMALL} --set replicaCount=2 --wait
         helm test shoal"
    ));
    let url = namespace.secret("shoal-app", "url");
    assert_eq!(
        namespace.run(&format!("redis-cli --cacert ca.crt -u {url} ping")),
        "PONG\n"
    );
}
