//! A temporary Kubernetes namespace, with helpers that run shell commands in it.
//!
//! The namespace is deleted when its handle is dropped. If the test failed, the status and logs of
//! the pods are printed first.

use std::fs;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::{Command, Output};
use std::time::Duration;

use shoal_kit::process::poll;

pub(crate) const ROOT: &str = env!("CARGO_MANIFEST_DIR");
/// Helm flags that lower the pods' resource requests, so that many releases fit on one Kubernetes
/// node.
pub(crate) const SMALL: &str = "--set resources.requests.cpu=10m,resources.requests.memory=32Mi";

pub(crate) struct Namespace {
    name: String,
    /// The working directory for shell commands. It contains a symlink to the repository's `deploy`
    /// directory, and is deleted along with the Kubernetes cluster.
    directory: PathBuf,
}

impl Namespace {
    pub(crate) fn new(name: &str) -> Namespace {
        let kubeconfig = PathBuf::from(
            std::env::var("KUBECONFIG").expect("KUBECONFIG should be set by cluster.sh"),
        );
        let directory = kubeconfig.with_file_name("tests").join(name);
        fs::create_dir_all(&directory).expect("test directory should be created");
        fs::copy(kubeconfig, directory.join("kubeconfig")).expect("kubeconfig should be copied");
        symlink(format!("{ROOT}/deploy"), directory.join("deploy"))
            .expect("symlink should be created");
        let namespace = Namespace {
            name: name.into(),
            directory,
        };
        namespace.run(&format!(
            "kubectl create namespace {name}
             kubectl config set-context --current --namespace {name}
             kubectl wait --for create serviceaccount/default"
        ));
        namespace
    }

    /// Writes a file into the shell's working directory.
    pub(crate) fn write(&self, file: &str, text: &str) {
        fs::write(self.directory.join(file), text).expect("file should be written");
    }

    /// Runs shell commands that must all succeed, and returns their stdout.
    #[track_caller]
    pub(crate) fn run(&self, script: &str) -> String {
        let Output {
            status,
            stdout,
            stderr,
        } = self.output(script);
        let stdout = String::from_utf8_lossy(&stdout).into_owned();
        assert!(
            status.success(),
            "{script}\n{status}\n{stdout}{}",
            String::from_utf8_lossy(&stderr)
        );
        stdout
    }

    /// Runs a command that must fail, and returns its stderr.
    #[track_caller]
    pub(crate) fn error_of(&self, script: &str) -> String {
        let Output { status, stderr, .. } = self.output(script);
        assert!(!status.success(), "command should have failed: {script}");
        String::from_utf8_lossy(&stderr).into_owned()
    }

    fn output(&self, script: &str) -> Output {
        Command::new("timeout")
            .args(["400", "bash", "-euo", "pipefail", "-c", script])
            .current_dir(&self.directory)
            .env("KUBECONFIG", self.directory.join("kubeconfig"))
            .output()
            .expect("bash should start")
    }

    /// Returns the socket address for `port` on the `shoal` Service's cluster IP.
    pub(crate) fn service(&self, port: u16) -> SocketAddr {
        let address = self.run("kubectl get service shoal --output jsonpath={.spec.clusterIP}");
        SocketAddr::new(
            address
                .parse::<IpAddr>()
                .expect("Service should have a cluster IP"),
            port,
        )
    }

    pub(crate) fn secret(&self, name: &str, key: &str) -> String {
        self.run(&format!(
            "kubectl get secret {name} --output jsonpath={{.data.{key}}} | base64 --decode"
        ))
    }

    /// Returns the API key that the chart generated for applications.
    pub(crate) fn password(&self) -> String {
        self.secret("shoal-app", "password")
    }

    /// Returns the UIDs of the shoal pods, ordered by pod name.
    pub(crate) fn pods(&self) -> Vec<String> {
        let listed = self.run(
            "kubectl get pods --selector statefulset.kubernetes.io/pod-name --output jsonpath={.items[*].metadata.uid}",
        );
        listed.split_whitespace().map(str::to_string).collect()
    }

    /// Waits until `replicas` pods of the `shoal` release are ready and have formed a single
    /// cluster.
    #[track_caller]
    pub(crate) fn wait_for(&self, replicas: usize) {
        for pod in 0..replicas {
            self.run(&format!(
                "kubectl wait pod/shoal-{pod} --for create --timeout 3m
                 kubectl wait pod/shoal-{pod} --for condition=Ready --timeout 3m"
            ));
        }
        self.run(&format!(
            "kubectl exec shoal-0 -- /shoal wait --healthy {replicas}"
        ));
    }

    /// Waits until a new Service is reachable. After a pod becomes ready, kube-proxy takes some
    /// time to start routing traffic to it.
    pub(crate) fn wait_for_service(&self) {
        let service = self.service(8001);
        let accepts = || TcpStream::connect_timeout(&service, Duration::from_secs(1)).is_ok();
        assert!(
            poll(Duration::from_secs(30), accepts),
            "the Service has no endpoint"
        );
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let state = self.output(
                "kubectl get pods --output wide
                 kubectl get events --field-selector type=Warning
                 kubectl logs --selector app.kubernetes.io/name=shoal --all-containers --ignore-errors --prefix --tail 40",
            );
            eprintln!(
                "namespace {}:\n{}",
                self.name,
                String::from_utf8_lossy(&state.stdout)
            );
        }
        self.output(&format!(
            "kubectl delete namespace {} --wait=false",
            self.name
        ));
    }
}
