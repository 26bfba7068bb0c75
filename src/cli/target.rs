//! The flags of a command that calls a node: its address, and the credentials for it.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use rustls::pki_types::ServerName;
use tokio_rustls::rustls;

use super::Failure;
use crate::client::{Access, Client, ClientConfig, ClientTls, NodeClient, TlsError};
use crate::config::{HostPort, List, Listen, check_is_path, server_name};
use crate::security::{self, FileError};

/// The variable of the node's `--listen`.
const LISTEN_VARIABLE: &str = "SHOAL_LISTEN";
/// The key for operators that the Debian package makes. Only root can read it.
const KEY_OF_PACKAGE: &str = "/etc/shoal/access/admin-key";

/// How long one of several nodes may take to respond before the next one is tried.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);

/// The node that a command calls, and the credentials for it.
#[derive(Args, Clone, Debug)]
pub(super) struct Target {
    /// Address of any node, host:port, or several with commas between them [default: the node on this machine, at port 8001 or the port in SHOAL_LISTEN]
    #[arg(long, value_name = "ADDR", env = "SHOAL_NODE")]
    node: Option<List<HostPort>>,
    /// File of the API key to send [default: for the node on this machine /etc/shoal/access/admin-key, where the package makes it]
    #[arg(long, value_name = "FILE", env = "SHOAL_KEY_FILE")]
    key_file: Option<PathBuf>,
    /// Authorities of the node's certificate, PEM [default: plain HTTP without TLS]
    #[arg(long, value_name = "FILE", env = "SHOAL_TLS_CA")]
    tls_ca: Option<PathBuf>,
    /// Client certificate, PEM, for nodes that ask for one
    #[arg(long, value_name = "FILE", env = "SHOAL_TLS_CERT", requires_all = ["tls_ca", "tls_key"])]
    tls_cert: Option<PathBuf>,
    /// Private key of --tls-cert, PEM
    #[arg(long, value_name = "FILE", env = "SHOAL_TLS_KEY", requires = "tls_cert")]
    tls_key: Option<PathBuf>,
    /// Name in the node's certificate [default: the host in --node]
    #[arg(long, value_name = "NAME", env = "SHOAL_TLS_SERVER_NAME", requires = "tls_ca")]
    #[arg(value_parser = server_name)]
    tls_server_name: Option<ServerName<'static>>,
}

impl Target {
    /// A client of the first node that serves. If none does, it is one of the first that responds, or else of the first of all, so
    /// that the command reports why.
    pub(super) async fn client(&self) -> Result<NodeClient, Failure> {
        let (addresses, access) = (self.addresses()?, self.access()?);
        let mut responding = None;
        for address in addresses.iter().filter(|_| addresses.len() > 1) {
            match NodeClient::new(address, &access).with_timeout(ATTEMPT_TIMEOUT).health().await {
                Ok(health) if health.status == "healthy" => return Ok(NodeClient::new(address, &access)),
                Ok(_) => responding = responding.or(Some(address)),
                Err(_) => {}
            }
        }
        Ok(NodeClient::new(responding.unwrap_or(&addresses[0]), &access))
    }

    /// A client of the only node, for a command that changes that node: which one must not depend on who responds.
    pub(super) fn only_client(&self) -> Result<NodeClient, Failure> {
        match &self.addresses()?[..] {
            [only] => Ok(NodeClient::new(only, &self.access()?)),
            several => Err(Failure::Usage(format!(
                "this command acts on one node, and --node or SHOAL_NODE names {}; choose one with --node",
                several.len()
            ))),
        }
    }

    /// A client that turns to other nodes, too.
    pub(super) fn cluster(&self) -> Result<Client, Failure> {
        self.cluster_by(self.access()?)
    }

    /// The same for more calls than keys may be encrypted for.
    pub(super) fn cluster_under_load(&self) -> Result<Client, Failure> {
        self.cluster_by(Access { seals_key: false, ..self.access()? })
    }

    fn cluster_by(&self, access: Access) -> Result<Client, Failure> {
        let addresses = self.addresses()?;
        Ok(Client::with_config(ClientConfig { addresses, access, ..ClientConfig::default() }))
    }

    /// The addresses of the nodes, at least one. In a container, the variables of the node tell where it listens.
    fn addresses(&self) -> Result<Vec<String>, Failure> {
        if let Some(List(nodes)) = &self.node {
            let addresses: Vec<String> = nodes.iter().map(|node| node.as_str().into()).collect();
            let none = || Failure::Usage("--node must name at least one host:port".into());
            return Some(addresses).filter(|addresses| !addresses.is_empty()).ok_or_else(none);
        }
        let listen = match std::env::var(LISTEN_VARIABLE) {
            Ok(listen) if !listen.is_empty() => {
                listen.parse().map_err(|error| Failure::Usage(format!("{LISTEN_VARIABLE}: {error}")))?
            }
            _ => Listen::default(),
        };
        Ok(vec![listen.from_here().as_str().into()])
    }

    pub(super) fn access(&self) -> Result<Access, Failure> {
        let usage = |error: FileError| Failure::Usage(error.to_string());
        check_is_path("--key-file", self.key_file.as_ref())
            .map_err(|error| Failure::Usage(error.to_string()))?;
        let of_package =
            || Some(Path::new(KEY_OF_PACKAGE)).filter(|path| self.node.is_none() && File::open(path).is_ok());
        let api_key = self
            .key_file
            .as_deref()
            .or_else(of_package)
            .map(security::key_text)
            .transpose()
            .map_err(usage)?;
        let tls = self.tls_ca.as_deref().map(|ca| self.tls(ca)).transpose();
        Ok(Access { seals_key: true, api_key, tls: tls.map_err(usage)? })
    }

    fn tls(&self, ca: &Path) -> Result<ClientTls, FileError> {
        let authorities = security::public_text(ca)?;
        let own = self.tls_cert.as_deref().zip(self.tls_key.as_deref());
        let read =
            |(cert, key)| Ok::<_, FileError>((security::public_text(cert)?, security::private_text(key)?));
        let texts = own.map(read).transpose()?;
        let tls = ClientTls::from_pem(&authorities, texts.as_ref().map(|(cert, key)| (&**cert, &**key)));
        let tls = tls.map_err(|error| match (&error, own) {
            (TlsError::Certificate(_), Some((cert, _))) => FileError::contents(cert, error),
            (TlsError::Key(_), Some((_, key))) => FileError::contents(key, error),
            _ => FileError::contents(ca, error),
        })?;
        Ok(match &self.tls_server_name {
            Some(name) => tls.with_server_name(name.clone()),
            None => tls,
        })
    }
}
