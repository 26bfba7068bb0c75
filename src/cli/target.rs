//! Connection flags shared by the client commands: node addresses and credentials.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use rustls::pki_types::ServerName;
use tokio_rustls::rustls;

use super::Failure;
use crate::client::{Access, Client, ClientConfig, ClientTls, NodeClient, TlsError};
use crate::config::{List, Listen, NodeAddress, server_name};
use crate::security::{self, FileError};

/// The environment variable for a node's `--listen` flag. Commands use it to find the local node.
const LISTEN_VARIABLE: &str = "SHOAL_LISTEN";
/// The path of the admin API key that the Debian package generates. Only root can read this file.
const PACKAGE_ADMIN_KEY: &str = "/etc/shoal/access/admin-key";

/// Timeout for each node's health check when several nodes are given.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);

/// The nodes that a command connects to, and the credentials to use.
#[derive(Args, Clone, Debug)]
pub(super) struct Target {
    /// Address of a node (host:port, or host for port 8001), or a comma-separated list of addresses [default: the local
    /// node, on port 8001 or the port in SHOAL_LISTEN]
    #[arg(long, value_name = "ADDR", env = "SHOAL_NODE")]
    node: Option<List<NodeAddress>>,
    /// File containing the API key [default: /etc/shoal/access/admin-key, if it is readable and
    /// --node is not set]
    #[arg(long, value_name = "FILE", env = "SHOAL_KEY_FILE")]
    key_file: Option<PathBuf>,
    /// CA certificates for verifying the node, in PEM format [default: plain HTTP without TLS]
    #[arg(long, value_name = "FILE", env = "SHOAL_TLS_CA")]
    tls_ca: Option<PathBuf>,
    /// Client certificate in PEM format, for nodes that require one
    #[arg(long, value_name = "FILE", env = "SHOAL_TLS_CERT", requires_all = ["tls_ca", "tls_key"])]
    tls_cert: Option<PathBuf>,
    /// Private key for --tls-cert, in PEM format
    #[arg(
        long,
        value_name = "FILE",
        env = "SHOAL_TLS_KEY",
        requires = "tls_cert"
    )]
    tls_key: Option<PathBuf>,
    /// Server name to expect in the node's certificate [default: the host in --node]
    #[arg(
        long,
        value_name = "NAME",
        env = "SHOAL_TLS_SERVER_NAME",
        requires = "tls_ca"
    )]
    #[arg(value_parser = server_name)]
    tls_server_name: Option<ServerName<'static>>,
}

impl Target {
    /// Returns a client for the first healthy node. If no node is healthy, uses the first node that
    /// responded, or else the first address. Health check errors are ignored: the caller's request
    /// will report any problem.
    pub(super) async fn client(&self) -> Result<NodeClient, Failure> {
        let (addresses, access) = (self.addresses()?, self.access()?);
        let mut responding = None;
        if addresses.len() > 1 {
            for address in &addresses {
                match NodeClient::new(address, &access)
                    .with_timeout(ATTEMPT_TIMEOUT)
                    .health()
                    .await
                {
                    Ok(health) if health.status == "healthy" => {
                        return Ok(NodeClient::new(address, &access));
                    }
                    Ok(_) => responding = responding.or(Some(address)),
                    Err(_) => {}
                }
            }
        }
        Ok(NodeClient::new(
            responding.unwrap_or(&addresses[0]),
            &access,
        ))
    }

    /// Returns a client for the specified node. Fails if several nodes are specified, because a
    /// command that modifies a node must not guess which one the user meant.
    pub(super) fn single_node_client(&self) -> Result<NodeClient, Failure> {
        match &self.addresses()?[..] {
            [only] => Ok(NodeClient::new(only, &self.access()?)),
            several => Err(Failure::Usage(format!(
                "this command requires a single node, but --node or SHOAL_NODE lists {} nodes; choose one with --node",
                several.len()
            ))),
        }
    }

    /// Returns a cluster client, which retries failed requests on other nodes.
    pub(super) fn cluster(&self) -> Result<Client, Failure> {
        self.cluster_with(self.access()?)
    }

    /// Like [`Self::cluster`], but for high request rates. The returned client does not encrypt the
    /// API key, because nodes rate-limit requests that carry an encrypted key.
    pub(super) fn high_rate_cluster(&self) -> Result<Client, Failure> {
        self.cluster_with(Access {
            encrypts_key: false,
            ..self.access()?
        })
    }

    fn cluster_with(&self, access: Access) -> Result<Client, Failure> {
        let addresses = self.addresses()?;
        Ok(Client::with_config(ClientConfig {
            addresses,
            access,
            ..ClientConfig::default()
        }))
    }

    /// Returns the node addresses; the list is never empty. Without `--node`, uses the address in
    /// `SHOAL_LISTEN`. A node's container usually sets that variable, so commands run in the
    /// container find the node automatically.
    fn addresses(&self) -> Result<Vec<String>, Failure> {
        if let Some(List(nodes)) = &self.node {
            let addresses: Vec<String> = nodes.iter().map(|node| node.0.as_str().into()).collect();
            let none = || Failure::Usage("--node requires at least one host:port".into());
            return Some(addresses)
                .filter(|addresses| !addresses.is_empty())
                .ok_or_else(none);
        }
        let listen = match std::env::var(LISTEN_VARIABLE) {
            Ok(listen) if !listen.is_empty() => listen
                .parse()
                .map_err(|error| Failure::Usage(format!("{LISTEN_VARIABLE}: {error}")))?,
            _ => Listen::default(),
        };
        Ok(vec![listen.local_address().as_str().into()])
    }

    pub(super) fn access(&self) -> Result<Access, Failure> {
        let usage = |error: FileError| Failure::Usage(error.to_string());
        let package_key = || {
            Some(Path::new(PACKAGE_ADMIN_KEY))
                .filter(|path| self.node.is_none() && File::open(path).is_ok())
        };
        let api_key = self
            .key_file
            .as_deref()
            .or_else(package_key)
            .map(security::read_api_key)
            .transpose()
            .map_err(usage)?;
        let tls = self.tls_ca.as_deref().map(|ca| self.tls(ca)).transpose();
        Ok(Access {
            encrypts_key: true,
            api_key,
            tls: tls.map_err(usage)?,
        })
    }

    fn tls(&self, ca: &Path) -> Result<ClientTls, FileError> {
        let tls = read_tls(ca, self.tls_cert.as_deref().zip(self.tls_key.as_deref()))?;
        Ok(match &self.tls_server_name {
            Some(name) => tls.with_server_name(name.clone()),
            None => tls,
        })
    }
}

/// Reads the CA certificates, and the client certificate and private key in `identity`.
pub(super) fn read_tls(
    ca: &Path,
    identity: Option<(&Path, &Path)>,
) -> Result<ClientTls, FileError> {
    let ca_pem = security::read_public_file(ca)?;
    let read = |(cert, key)| {
        Ok::<_, FileError>((
            security::read_public_file(cert)?,
            security::read_private_file(key)?,
        ))
    };
    let pems = identity.map(read).transpose()?;
    let tls = ClientTls::from_pem(&ca_pem, pems.as_ref().map(|(cert, key)| (&**cert, &**key)));
    tls.map_err(|error| match (&error, identity) {
        (TlsError::Certificate(_), Some((cert, _))) => FileError::contents(cert, error),
        (TlsError::Key(_), Some((_, key))) => FileError::contents(key, error),
        _ => FileError::contents(ca, error),
    })
}
