//! Per-connection TLS state: the channel binding and the certificates of both ends.

use std::io;
use std::sync::Arc;

use tokio_rustls::rustls;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};

use super::signature::Hash;

/// The details of a TLS connection. Used after a certificate reload to check whether the connection
/// is still trusted.
#[derive(Debug)]
pub struct Session {
    channel: Hash,
    /// The local certificate chain.
    pub(super) local_chain: Arc<[CertificateDer<'static>]>,
    pub(super) peer: Option<PeerCertificate>,
}

/// The certificate presented by the remote end of a connection.
#[derive(Debug)]
pub(super) struct PeerCertificate {
    /// The leaf certificate, followed by any intermediates.
    pub(super) chain: Vec<CertificateDer<'static>>,
    /// The server name that the certificate was verified against. `None` if the remote end is the
    /// TLS client.
    pub(super) name: Option<ServerName<'static>>,
    pub(super) verified_at: UnixTime,
}

impl Session {
    pub(super) fn new<D>(
        connection: &rustls::ConnectionCommon<D>,
        local_chain: &Arc<[CertificateDer<'static>]>,
        name: Option<ServerName<'static>>,
    ) -> io::Result<Session> {
        // Derive the channel binding as specified in RFC 9266, section 2.
        let channel = connection.export_keying_material(
            Hash::default(),
            b"EXPORTER-Channel-Binding",
            Some(b""),
        );
        let peer = connection.peer_certificates().map(|chain| PeerCertificate {
            chain: chain
                .iter()
                .map(|certificate| certificate.clone().into_owned())
                .collect(),
            name,
            verified_at: UnixTime::now(),
        });
        Ok(Session {
            channel: channel.map_err(io::Error::other)?,
            local_chain: local_chain.clone(),
            peer,
        })
    }

    /// Returns whether the remote end presented a certificate.
    #[must_use]
    pub fn has_certificate(&self) -> bool {
        self.peer.is_some()
    }

    /// Returns the TLS channel binding, a value that only the two ends of this connection can
    /// compute. Including it in a signature makes the signature valid only on this connection.
    #[must_use]
    pub fn channel_binding(&self) -> &Hash {
        &self.channel
    }
}
