//! A Kubernetes namespace, and a shell in which it is the default.
//!
//! Invariant: a namespace is deleted with its handle. If the test has failed, the state and the logs of its pods are printed first.

use std::fs;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::{Command, Output};
use std::time::Duration;

use shoal_kit::process::poll;

pub(crate) const ROOT: &str = env!("CARGO_MANIFEST_DIR");
/// Lets many releases fit on one node.
pub(crate) const SMALL: &str = "--set resources.requests.cpu=10m,resources.requests.memory=32Mi";

pub(crate) struct Namespace {
    name: String,
    /// The shell's working directory, in which `deploy` is that of the repository. It is deleted with the cluster.
    directory: PathBuf,
}

impl Namespace {
    pub(crate) fn new(name: &str) -> Namespace {
        let kubeconfig = PathBuf::from(std::env::var("KUBECONFIG").expect("the test runs under cluster.sh"));
        let directory = kubeconfig.with_file_name("tests").join(name);
        fs::create_dir_all(&directory).expect("a directory");
        fs::copy(kubeconfig, directory.join("kubeconfig")).expect("a kubeconfig");
        symlink(format!("{ROOT}/deploy"), directory.join("deploy")).expect("a link");
        let namespace = Namespace { name: name.into(), directory };
        namespace.run(&format!(
            "kubectl create namespace {name}
             kubectl config set-context --current --namespace {name}
             kubectl wait --for create serviceaccount/default"
        ));
        namespace
    }

    /// Writes a file into the shell's working directory.
    pub(crate) fn write(&self, file: &str, text: &str) {
        fs::write(self.directory.join(file), text).expect("a file");
    }

    /// Runs shell commands that must all succeed, and returns their standard output.
    #[track_caller]
    pub(crate) fn run(&self, script: &str) -> String {
        let Output { status, stdout, stderr } = self.output(script);
        let stdout = String::from_utf8_lossy(&stdout).into_owned();
        assert!(status.success(), "{script}\n{status}\n{stdout}{}", String::from_utf8_lossy(&stderr));
        stdout
    }

    /// Runs a command that must fail, and returns its standard error.
    #[track_caller]
    pub(crate) fn error_of(&self, script: &str) -> String {
        let Output { status, stderr, .. } = self.output(script);
        assert!(!status.success(), "this should have failed: {script}");
        String::from_utf8_lossy(&stderr).into_owned()
    }

    fn output(&self, script: &str) -> Output {
        Command::new("timeout")
            .args(["400", "bash", "-euo", "pipefail", "-c", script])
            .current_dir(&self.directory)
            .env("KUBECONFIG", self.directory.join("kubeconfig"))
            .output()
            .expect("bash runs")
    }

    /// A port of the Service `shoal`.
    pub(crate) fn service(&self, port: u16) -> SocketAddr {
        let address = self.run("kubectl get service shoal --output jsonpath={.spec.clusterIP}");
        SocketAddr::new(address.parse::<IpAddr>().expect("a cluster IP"), port)
    }

    pub(crate) fn secret(&self, name: &str, key: &str) -> String {
        self.run(&format!("kubectl get secret {name} --output jsonpath={{.data.{key}}} | base64 --decode"))
    }

    /// The API key that the chart has generated for applications.
    pub(crate) fn password(&self) -> String {
        self.secret("shoal-app", "password")
    }

    /// The UID of each node's pod, in the order of their names.
    pub(crate) fn pods(&self) -> Vec<String> {
        let listed = self.run(
            "kubectl get pods --selector statefulset.kubernetes.io/pod-name --output jsonpath={.items[*].metadata.uid}",
        );
        listed.split_whitespace().map(str::to_string).collect()
    }

    /// Waits until the release `shoal` has this many ready pods, and they are one cluster.
    #[track_caller]
    pub(crate) fn wait_for(&self, replicas: usize) {
        for pod in 0..replicas {
            self.run(&format!(
                "kubectl wait pod/shoal-{pod} --for create --timeout 3m
                 kubectl wait pod/shoal-{pod} --for condition=Ready --timeout 3m"
            ));
        }
        self.run(&format!("kubectl exec shoal-0 -- /shoal wait --healthy {replicas}"));
    }

    /// Waits until kube-proxy has programmed the first endpoint of a new Service, which it does after a pod is ready.
    pub(crate) fn wait_for_service(&self) {
        let service = self.service(8001);
        let accepts = || TcpStream::connect_timeout(&service, Duration::from_secs(1)).is_ok();
        assert!(poll(Duration::from_secs(30), accepts), "the Service has no endpoint");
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
            eprintln!("namespace {}:\n{}", self.name, String::from_utf8_lossy(&state.stdout));
        }
        self.output(&format!("kubectl delete namespace {} --wait=false", self.name));
    }
}
