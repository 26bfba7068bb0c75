//! Sets up the benchmark clusters that use a cluster secret or TLS.

use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use shoal_client::{Access, ClientTls, NodeClient};
use shoal_kit::cluster::Cluster;
use shoal_kit::files::{TempDir, secret};
use shoal_kit::process::{WAIT_TIMEOUT, poll};

use super::{CannedResponse, ONE_REPLICA, Pair, value_bytes};

/// The cluster secret file and the TLS certificate files that the nodes use.
pub(crate) struct Files {
    _dir: TempDir,
    secret: String,
    tls: [String; 3],
    ca: String,
}

impl Files {
    pub(crate) fn new() -> Files {
        let dir = TempDir::new();
        let (issuer_key, key) = (
            KeyPair::generate().expect("key generation should succeed"),
            KeyPair::generate().expect("key generation should succeed"),
        );
        let mut params =
            CertificateParams::new([]).expect("certificate parameters should be valid");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let ca = params
            .self_signed(&issuer_key)
            .expect("CA certificate should be signed")
            .pem();
        let cert = CertificateParams::new(["127.0.0.1".to_string()])
            .expect("certificate parameters should be valid");
        let cert = cert
            .signed_by(&key, &Issuer::new(params, issuer_key))
            .expect("node certificate should be signed")
            .pem();
        let tls = [("cert", &cert), ("key", &key.serialize_pem()), ("ca", &ca)];
        let tls = tls.map(|(name, pem)| format!("--tls-{name}={}", dir.write(name, pem)));
        let secret = format!("--cluster-secret-file={}", dir.write("secret", &secret()));
        Files {
            _dir: dir,
            secret,
            tls,
            ca,
        }
    }

    pub(crate) fn secret_flags(&self) -> [&str; 1] {
        [&self.secret]
    }
}

/// Starts a two-node cluster with a cluster secret and TLS. It has the same node IDs and cache key
/// as the cluster `other`, so the first node owns the key here too.
#[tokio::main]
pub(crate) async fn start_tls(files: &Files, other: &Pair) -> Pair {
    let [cert, key, ca] = &files.tls;
    let mut cluster = Cluster::default();
    for _ in 0..2 {
        cluster.add(&[&ONE_REPLICA[..], &[&files.secret, cert, key, ca]].concat());
    }
    let tls = ClientTls::from_pem(&files.ca, None).expect("CA certificate should be valid");
    let access = Access {
        tls: Some(tls),
        ..Access::default()
    };
    let client = NodeClient::new(cluster[2].address.to_string(), &access);
    let runtime = tokio::runtime::Handle::current();
    let is_formed = || {
        let cluster = tokio::task::block_in_place(|| runtime.block_on(client.cluster()));
        let get_health = || tokio::task::block_in_place(|| runtime.block_on(client.health()));
        cluster.is_ok_and(|cluster| cluster.cluster_status.healthy_nodes == 2)
            && get_health().is_ok_and(|health| health.status == "healthy")
    };
    assert!(
        poll(WAIT_TIMEOUT, is_formed),
        "the two TLS nodes did not form a cluster"
    );
    let value = "v".repeat(value_bytes());
    client
        .put(&other.key, value, "text/plain; charset=utf-8", None)
        .await
        .expect("PUT should succeed");
    let response = CannedResponse {
        etag: other.response.etag.clone(),
        body: other.response.body.clone(),
    };
    Pair {
        cluster,
        scheme: "https",
        key: other.key.clone(),
        response,
    }
}
