//! Client credentials and TLS configuration.

use std::fmt;
use std::io;
use std::sync::Arc;

use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;
use tokio_rustls::{TlsConnector, rustls};

use super::ClientError;

/// A client's credentials and TLS settings. The default is plain TCP without credentials.
#[derive(Clone, Default)]
pub struct Access {
    /// The client's API key.
    pub api_key: Option<String>,
    /// Whether to encrypt the API key before sending it. This protects the key if the client
    /// connects to the wrong server: only a node that already has the key's hash can decrypt it.
    ///
    /// This option is intended for command-line tools, and works with or without TLS. The client's
    /// clock must be within 30 s of the node's clock. Each node accepts at most 2000 requests per
    /// second with an encrypted API key.
    pub encrypts_key: bool,
    /// The TLS configuration, if the nodes use TLS.
    pub tls: Option<ClientTls>,
}

impl Access {
    /// Reads the credentials from the environment variables that the `shoal` CLI uses:
    ///
    /// - `SHOAL_KEY_FILE`: the file that contains the API key.
    /// - `SHOAL_TLS_CA`: the file that contains the trusted CA certificates. Setting this variable
    ///   enables TLS.
    /// - `SHOAL_TLS_CERT` and `SHOAL_TLS_KEY`: the client certificate and private key files, for
    ///   nodes that require them.
    /// - `SHOAL_TLS_SERVER_NAME`: the server name to expect in node certificates. Defaults to the
    ///   host in the node's address.
    ///
    /// # Errors
    /// Returns [`ClientError::Invalid`] if a file is unreadable or invalid.
    pub fn from_env() -> super::Result<Access> {
        let api_key = read_env_file("SHOAL_KEY_FILE")?.map(|key| key.trim().to_string());
        let Some(ca) = read_env_file("SHOAL_TLS_CA")? else {
            return Ok(Access {
                api_key,
                ..Access::default()
            });
        };

        let identity = read_env_file("SHOAL_TLS_CERT")?.zip(read_env_file("SHOAL_TLS_KEY")?);
        let invalid = |error: &dyn fmt::Display| ClientError::Invalid(format!("TLS: {error}"));
        let tls = ClientTls::from_pem(
            &ca,
            identity
                .as_ref()
                .map(|(certificate, key)| (&**certificate, &**key)),
        );
        let tls = tls.map_err(|error| invalid(&error))?;

        let Some(name) = env_var("SHOAL_TLS_SERVER_NAME") else {
            return Ok(Access {
                api_key,
                tls: Some(tls),
                encrypts_key: false,
            });
        };
        let name = ServerName::try_from(name).map_err(|error| invalid(&error))?;
        Ok(Access {
            api_key,
            tls: Some(tls.with_server_name(name)),
            encrypts_key: false,
        })
    }
}

/// Returns the value of an environment variable, or `None` if it is unset or empty.
pub(super) fn env_var(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// Reads the file whose path is in the environment variable `name`. An error omits the path, because
/// the variable may hold the secret itself.
fn read_env_file(name: &str) -> super::Result<Option<String>> {
    let invalid = |error: &dyn fmt::Display| {
        ClientError::Invalid(format!("cannot read the file that {name} names: {error}"))
    };
    let read = |path: String| {
        let bytes = std::fs::read(path).map_err(|error| invalid(&error))?;
        shoal_decode::text(&bytes).map_err(|error| invalid(&error))
    };
    env_var(name).map(read).transpose()
}

impl fmt::Debug for Access {
    /// Formats the settings with the API key redacted.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (api_key, tls) = (self.api_key.as_ref().map(|_| "…"), self.tls.is_some());
        f.debug_struct("Access")
            .field("api_key", &api_key)
            .field("tls", &tls)
            .finish()
    }
}

/// The TLS configuration for connections to nodes.
#[derive(Clone)]
pub struct ClientTls {
    connector: TlsConnector,
    server_name: Option<ServerName<'static>>,
}

/// An error in a PEM certificate or private key.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// The CA certificates are invalid.
    #[error("{0}")]
    Ca(String),
    /// The client certificate is invalid.
    #[error("{0}")]
    Certificate(String),
    /// The client's private key is missing or invalid.
    #[error("{0}")]
    Key(String),
}

impl ClientTls {
    /// Creates a configuration that trusts the PEM-encoded CA certificates in `ca`. `identity` is
    /// the PEM-encoded client certificate and private key, for nodes that require one.
    ///
    /// # Errors
    /// Returns a [`TlsError`] if a certificate or the key is invalid.
    pub fn from_pem(ca: &str, identity: Option<(&str, &str)>) -> Result<ClientTls, TlsError> {
        let mut roots = RootCertStore::empty();
        for ca_certificate in certificates(ca).map_err(TlsError::Ca)? {
            roots
                .add(ca_certificate)
                .map_err(|error| TlsError::Ca(error.to_string()))?;
        }

        let invalid = |error: rustls::Error| TlsError::Certificate(error.to_string());
        let config = ClientConfig::builder_with_provider(shoal_decode::provider());
        let config = config
            .with_safe_default_protocol_versions()
            .map_err(invalid)?;
        let config = config.with_root_certificates(roots);
        let config = match identity {
            None => config.with_no_client_auth(),
            Some((certificate, key)) => {
                let key = shoal_decode::private_key(key);
                let key = key.map_err(|error| TlsError::Key(error.to_string()))?;
                let chain = certificates(certificate).map_err(TlsError::Certificate)?;
                config.with_client_auth_cert(chain, key).map_err(invalid)?
            }
        };

        Ok(ClientTls {
            connector: Arc::new(config).into(),
            server_name: None,
        })
    }

    /// Verifies node certificates against `name` instead of the host in the node's address.
    #[must_use]
    pub fn with_server_name(self, name: ServerName<'static>) -> ClientTls {
        ClientTls {
            server_name: Some(name),
            ..self
        }
    }

    /// Performs the TLS handshake with the node at `host`.
    ///
    /// # Errors
    /// Fails if the node's certificate cannot be verified or the node does not support TLS.
    pub async fn connect(&self, stream: TcpStream, host: &str) -> io::Result<TlsStream<TcpStream>> {
        let from_host = || ServerName::try_from(host.to_string()).map_err(io::Error::other);
        let name = self.server_name.clone().map_or_else(from_host, Ok)?;
        let connected = self.connector.connect(name, stream).await;
        connected.map_err(shoal_decode::explain_handshake)
    }
}

fn certificates(text: &str) -> Result<Vec<CertificateDer<'static>>, String> {
    shoal_decode::certificates(text).map_err(|error| error.to_string())
}
