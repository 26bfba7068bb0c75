//! TLS with rustls: certificate loading, and the server and client handshakes.
//!
//! A node presents the same certificate to clients and peers. Invariant: a node connects only to
//! peers whose certificate was issued by a trusted certificate authority (CA). A reload that
//! removes a CA does not close existing connections. Callers must recheck each [`Session`] with
//! [`Tls::accepts`] and close the connection if the check fails.

use std::io;
use std::mem::{Discriminant, discriminant};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use arc_swap::ArcSwap;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use rustls::{CertificateError, ClientConfig, RootCertStore, ServerConfig};
use shoal_decode::{explain_handshake, provider};
use shoal_runtime::TcpStream;
use shoal_types::UnixMs;
use tokio::sync::watch;
use tokio_rustls::{TlsAcceptor, TlsConnector, rustls};

use super::expiry;
use super::files::{self, Access, FileError};
use super::session::Session;
use super::stream::Stream;

/// First byte of every TLS connection: the content type of a handshake record.
pub const FIRST_BYTE: u8 = 0x16;

/// A certificate is due for renewal when it expires in fewer than this many days.
pub const RENEWAL_DAYS: i64 = 14;

/// The locations of a node's TLS files.
#[derive(Clone, Debug)]
pub struct TlsConfig {
    /// PEM file with the node's certificate, followed by any intermediates.
    pub cert: PathBuf,
    /// PEM file with the certificate's private key.
    pub key: PathBuf,
    /// PEM file with the CA certificates used to verify peers.
    pub ca: PathBuf,
    /// PEM file with the CA certificates used to verify clients. If `None`, clients need no
    /// certificate.
    pub client_ca: Option<PathBuf>,
    /// The name expected in every peer's certificate. Defaults to the peer's IP address.
    pub server_name: Option<ServerName<'static>>,
}

/// The category of a TLS handshake failure. Logging is rate-limited per category. The set of
/// categories is small and fixed, so a remote host cannot make the rate limiter grow without bound.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct TlsFailure {
    kind: Option<Discriminant<rustls::Error>>,
    /// The certificate error, if the remote end's certificate caused the failure.
    certificate: Option<Discriminant<CertificateError>>,
}

impl TlsFailure {
    /// Categorizes an error returned by [`Tls::accept`].
    #[must_use]
    pub fn of(error: &io::Error) -> TlsFailure {
        let error = error
            .get_ref()
            .and_then(|error| error.downcast_ref::<rustls::Error>());
        let certificate = match error {
            Some(rustls::Error::InvalidCertificate(reason)) => Some(discriminant(reason)),
            _ => None,
        };
        TlsFailure {
            kind: error.map(discriminant),
            certificate,
        }
    }
}

/// A node's reloadable TLS server and client configuration.
pub struct Tls {
    config: TlsConfig,
    state: ArcSwap<TlsState>,
    /// Signaled after each reload, once the new configuration is in place.
    reloads: watch::Sender<()>,
}

struct TlsState {
    acceptor: TlsAcceptor,
    connector: TlsConnector,
    /// The certificate chain that this node presents.
    chain: Arc<[CertificateDer<'static>]>,
    peers: Arc<WebPkiServerVerifier>,
    clients: Option<Arc<dyn ClientCertVerifier>>,
    expiry: Option<UnixMs>,
}

impl Tls {
    /// Returns whether clients must present a certificate.
    #[must_use]
    pub fn requires_client_certificate(&self) -> bool {
        self.config.client_ca.is_some()
    }

    /// Loads the certificates and private key.
    ///
    /// # Errors
    /// Fails if a file is unreadable, insecure or malformed.
    pub fn load(config: TlsConfig) -> Result<Tls, FileError> {
        let state = ArcSwap::from_pointee(TlsState::load(&config)?);
        Ok(Tls {
            config,
            state,
            reloads: watch::Sender::new(()),
        })
    }

    /// Reloads the certificates and returns a closure that activates them. This lets the caller
    /// postpone activation until all of its other files have loaded successfully.
    ///
    /// # Errors
    /// Fails if a file is unreadable, insecure or malformed. The current certificates then stay in
    /// effect.
    pub fn reload(&self) -> Result<impl FnOnce() + '_, FileError> {
        let state = TlsState::load(&self.config)?;
        Ok(move || {
            self.state.store(Arc::new(state));
            self.reloads.send_replace(());
        })
    }

    /// Performs the server side of the TLS handshake.
    ///
    /// # Errors
    /// Fails if the remote end does not speak TLS or presents a certificate from an untrusted CA.
    pub async fn accept(&self, stream: TcpStream) -> io::Result<(Stream, Session)> {
        let state = self.state.load_full();
        let stream = state
            .acceptor
            .accept(stream)
            .await
            .map_err(explain_handshake)?;
        let session = Session::new(stream.get_ref().1, &state.chain, None)?;
        Ok((Stream::Tls(Box::new(stream.into())), session))
    }

    /// Performs the client side of the TLS handshake with the peer at `address`.
    ///
    /// # Errors
    /// Fails if the remote end does not speak TLS or its certificate fails verification.
    pub async fn connect(
        &self,
        stream: TcpStream,
        address: SocketAddr,
    ) -> io::Result<(Stream, Session)> {
        let state = self.state.load_full();
        let name = self
            .config
            .server_name
            .clone()
            .unwrap_or_else(|| ServerName::from(address.ip()));
        let connected = state.connector.connect(name.clone(), stream).await;
        let stream = connected.map_err(explain_handshake)?;
        let session = Session::new(stream.get_ref().1, &state.chain, Some(name))?;
        Ok((Stream::Tls(Box::new(stream.into())), session))
    }

    /// Returns whether the remote end's certificate is still trusted, based on the current CA
    /// certificates. Returns `true` if the remote end presented no certificate.
    #[must_use]
    pub fn accepts(&self, session: &Session) -> bool {
        let state = self.state.load();
        let Some(peer) = &session.peer else {
            return true;
        };
        let Some((certificate, intermediates)) = peer.chain.split_first() else {
            return false;
        };
        // Verify the certificate as of the time of the original handshake. This check is only about
        // whether the CA is still trusted, so a certificate that has since expired is accepted.
        match (&peer.name, &state.clients) {
            (Some(name), _) => state
                .peers
                .verify_server_cert(certificate, intermediates, name, &[], peer.verified_at)
                .is_ok(),
            (None, Some(clients)) => clients
                .verify_client_cert(certificate, intermediates, peer.verified_at)
                .is_ok(),
            (None, None) => true,
        }
    }

    /// Returns whether a session is still valid after a reload: this node's certificate has not
    /// changed since the handshake, and the remote end's certificate is still trusted.
    #[must_use]
    pub fn is_current(&self, session: &Session) -> bool {
        session.local_chain == self.state.load().chain && self.accepts(session)
    }

    /// Returns the earliest expiry time of the node's certificate, its intermediates and the CA
    /// certificate. If the CA file has several certificates, only the one that expires last counts.
    /// The others may be left over from a CA rotation.
    #[must_use]
    pub fn expiry(&self) -> Option<UnixMs> {
        self.state.load().expiry
    }

    /// Returns a receiver that is notified whenever the certificates are reloaded.
    #[must_use]
    pub fn reloads(&self) -> watch::Receiver<()> {
        self.reloads.subscribe()
    }

    /// Waits until the CA that issued the remote end's certificate is no longer trusted. Never
    /// completes if the remote end presented no certificate.
    pub async fn until_untrusted(&self, session: &Session) {
        if session.peer.is_none() {
            return std::future::pending().await;
        }
        let mut reloads = self.reloads();
        while self.accepts(session) {
            // `changed` fails only at shutdown, when the sender is dropped. The session is still
            // trusted in that case, so never return.
            if reloads.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }
}

impl TlsState {
    fn load(config: &TlsConfig) -> Result<TlsState, FileError> {
        let chain = certificates(&config.cert)?;
        let key = private_key(&config.key)?;
        let invalid_cert = |error| FileError::contents(&config.cert, error);

        let server = ServerConfig::builder_with_provider(provider());
        let server = server
            .with_safe_default_protocol_versions()
            .map_err(invalid_cert)?;
        let clients = config
            .client_ca
            .as_deref()
            .map(client_verifier)
            .transpose()?;
        let server = match &clients {
            None => server.with_no_client_auth(),
            Some(clients) => server.with_client_cert_verifier(clients.clone()),
        };
        let mut server = server
            .with_single_cert(chain.clone(), key.clone_key())
            .map_err(invalid_cert)?;
        server.alpn_protocols = vec![b"http/1.1".to_vec()];

        let peers = peer_verifier(&config.ca)?;
        let ca_certificates = certificates(&config.ca)?;
        let ca_expiry = ca_certificates
            .iter()
            .filter_map(|ca| expiry::parse(ca))
            .max();
        let expiry = chain
            .iter()
            .filter_map(|certificate| expiry::parse(certificate))
            .chain(ca_expiry)
            .min();

        let client =
            client_config(peers.clone(), Some((chain.clone(), key))).map_err(invalid_cert)?;
        Ok(TlsState {
            acceptor: Arc::new(server).into(),
            connector: Arc::new(client).into(),
            chain: chain.into(),
            peers,
            clients,
            expiry,
        })
    }
}

fn client_config(
    peers: Arc<WebPkiServerVerifier>,
    identity: Option<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)>,
) -> Result<ClientConfig, rustls::Error> {
    let config =
        ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions()?;
    let config = config.with_webpki_verifier(peers);
    Ok(match identity {
        Some((chain, key)) => config.with_client_auth_cert(chain, key)?,
        None => config.with_no_client_auth(),
    })
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, FileError> {
    let text = files::read(path, Access::Public)?;
    shoal_decode::certificates(&text).map_err(|error| FileError::contents(path, error))
}

fn private_key(path: &Path) -> Result<PrivateKeyDer<'static>, FileError> {
    let text = files::read(path, Access::Private)?;
    shoal_decode::private_key(&text).map_err(|error| FileError::contents(path, error))
}

/// Builds a verifier for peer certificates from the CA file at `path`.
fn peer_verifier(path: &Path) -> Result<Arc<WebPkiServerVerifier>, FileError> {
    let roots = Arc::new(load_root_store(path)?);
    let verifier = WebPkiServerVerifier::builder_with_provider(roots, provider()).build();
    verifier.map_err(|error| FileError::contents(path, error))
}

/// Builds a verifier for client certificates from the CA file at `path`.
fn client_verifier(path: &Path) -> Result<Arc<dyn ClientCertVerifier>, FileError> {
    let roots = Arc::new(load_root_store(path)?);
    // Allow the handshake to complete without a client certificate, because health probes do not
    // present one. If a client has no certificate, any request other than a health probe is
    // rejected later.
    let verifier = WebPkiClientVerifier::builder_with_provider(roots, provider())
        .allow_unauthenticated()
        .build();
    verifier.map_err(|error| FileError::contents(path, error))
}

fn load_root_store(path: &Path) -> Result<RootCertStore, FileError> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates(path)? {
        roots
            .add(certificate)
            .map_err(|error| FileError::contents(path, error))?;
    }
    Ok(roots)
}
