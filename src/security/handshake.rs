//! The handshake for a link (a TCP connection between two nodes). Both ends authenticate with the cluster
//! secret and derive the link's encryption keys.
//!
//! All keys are derived with HKDF-SHA256 (RFC 5869) from the secret, a nonce from each end, and the
//! [`HandshakeParams`]. The parameters identify both ends, the node ID and address that the initiator dialed,
//! and the TLS connection, if there is one.
//!
//! Invariant: authentication fails if an attacker forwards a handshake to another node or over another
//! connection.

use ring::hkdf::{HKDF_SHA256, Salt};

use super::cipher::{Decryptor, Encryptor};
use super::secret::Keys;
use super::signature::{Hash, expand, mac, verify_mac};

/// The role of one end of a link in the handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkRole {
    /// The end that opened the link.
    Initiator,
    /// The end that accepted the link.
    Responder,
}

impl LinkRole {
    fn other(self) -> LinkRole {
        match self {
            LinkRole::Initiator => LinkRole::Responder,
            LinkRole::Responder => LinkRole::Initiator,
        }
    }
}

/// The parameters that both ends must agree on for the handshake to succeed.
#[derive(Clone, Copy, Debug)]
pub struct HandshakeParams<'a> {
    /// The cluster name.
    pub cluster: &'a str,
    /// The protocol and purpose of the link.
    pub purpose: &'a str,
    /// The identity of the node that opens the link.
    pub initiator: &'a str,
    /// The node ID and address that the initiator dialed.
    pub target: &'a str,
    /// The identity of the node that accepts the link.
    pub responder: &'a str,
    /// The initiator's nonce, followed by the responder's.
    pub nonces: [&'a Hash; 2],
    /// The channel binding of the underlying TLS connection (RFC 9266), if any.
    pub channel: Option<&'a Hash>,
}

/// The keys derived for one link.
pub struct Handshake {
    signing_key: Hash,
    initiator: Hash,
    responder: Hash,
}

impl Handshake {
    /// Derives a link's keys from the cluster secret and the handshake parameters.
    #[must_use]
    pub fn new(keys: &Keys, params: HandshakeParams<'_>) -> Handshake {
        let [initiator, responder] = params.nonces;
        let secret = Salt::new(HKDF_SHA256, &[&initiator[..], &responder[..]].concat()).extract(&keys.links);
        let mut info = Vec::new();
        let channel = params.channel.map_or(&[][..], |channel| &channel[..]);
        let texts = [params.cluster, params.purpose, params.initiator, params.target, params.responder];
        for field in texts.map(str::as_bytes).into_iter().chain([channel]) {
            // Length-prefix each field so that the encoding is unambiguous.
            info.extend_from_slice(&(field.len() as u64).to_be_bytes());
            info.extend_from_slice(field);
        }
        let derive = |purpose: &str| expand(&secret, &[&info, purpose.as_bytes()]);
        Handshake {
            signing_key: derive("proof"),
            initiator: derive("asking"),
            responder: derive("answering"),
        }
    }

    /// Returns the signature that `role` sends to authenticate itself.
    #[must_use]
    pub fn signature(&self, role: LinkRole) -> Hash {
        mac(&self.signing_key, label(role))
    }

    /// Returns whether `signature` is valid for `role`. A valid signature proves that both ends have the same
    /// cluster secret and the same handshake parameters.
    #[must_use]
    pub fn verify(&self, role: LinkRole, signature: &[u8]) -> bool {
        verify_mac(signature, &self.signing_key, label(role))
    }

    /// Returns the encryptor for outgoing data and the decryptor for incoming data. `role` is the role of the
    /// local end.
    #[must_use]
    pub fn ciphers(&self, role: LinkRole) -> (Encryptor, Decryptor) {
        (Encryptor::new(*self.secret(role)), Decryptor::new(*self.secret(role.other())))
    }

    fn secret(&self, role: LinkRole) -> &Hash {
        match role {
            LinkRole::Initiator => &self.initiator,
            LinkRole::Responder => &self.responder,
        }
    }
}

/// Returns the label that `role` signs. The roles have distinct labels to prevent reflection attacks.
fn label(role: LinkRole) -> &'static [u8] {
    match role {
        LinkRole::Initiator => b"asking",
        LinkRole::Responder => b"answering",
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand::rngs::StdRng;

    use super::super::secret::{Keyring, Secret};
    use super::super::signature::encode_hash;
    use super::*;

    const PARAMS: HandshakeParams<'static> = HandshakeParams {
        cluster: "shoal",
        purpose: "link bulk",
        initiator: "n1 127.0.0.1:1 7",
        target: "127.0.0.1:2 n2",
        responder: "n2 127.0.0.1:2 8",
        nonces: [&[1; 32], &[2; 32]],
        channel: Some(&[3; 32]),
    };

    fn handshake(seed: u64, params: HandshakeParams<'_>) -> Handshake {
        let text = Secret::generate(&mut StdRng::seed_from_u64(seed)).to_text();
        Handshake::new(Keyring::parse(&text).unwrap().first(), params)
    }

    /// Returns variations of the handshake for [`PARAMS`]. Each variation uses slightly different parameters
    /// or a different secret.
    fn variants() -> Vec<Handshake> {
        let variants = [
            HandshakeParams { cluster: "herring", ..PARAMS },
            HandshakeParams { purpose: "link requests", ..PARAMS },
            HandshakeParams { initiator: "n3 127.0.0.1:1 7", ..PARAMS },
            HandshakeParams { initiator: "n1 127.0.0.1:9 7", ..PARAMS },
            HandshakeParams { target: "127.0.0.1:3 n2", ..PARAMS },
            HandshakeParams { target: "127.0.0.1:2 n3", ..PARAMS },
            HandshakeParams { target: "127.0.0.1:2", ..PARAMS },
            HandshakeParams { responder: "n3 127.0.0.1:2 8", ..PARAMS },
            HandshakeParams { responder: "n2 127.0.0.1:3 8", ..PARAMS },
            HandshakeParams { initiator: "n1 127.0.0.1:1 712", target: "7.0.0.1:2 n2", ..PARAMS },
            HandshakeParams { nonces: [&[1; 32], &[3; 32]], ..PARAMS },
            HandshakeParams { nonces: [&[3; 32], &[2; 32]], ..PARAMS },
            HandshakeParams { nonces: [&[2; 32], &[1; 32]], ..PARAMS },
            HandshakeParams { channel: Some(&[4; 32]), ..PARAMS },
            HandshakeParams { channel: None, ..PARAMS },
        ];
        let variants = variants.into_iter().map(|params| handshake(1, params));
        variants.chain([handshake(2, PARAMS)]).collect()
    }

    #[test]
    fn handshake_output_is_stable_across_releases() {
        let secret = format!("shoal-secret-{}", encode_hash(&[7; 32]));
        let ours = Handshake::new(Keyring::parse(&secret).unwrap().first(), PARAMS);
        let signatures =
            [LinkRole::Initiator, LinkRole::Responder].map(|role| encode_hash(&ours.signature(role)));
        let expected =
            ["lcGSuXBTyFdPQyCaJ9q5Wc2uEGtgt3XXwYYuRxl8Et8", "6NZkCAyOcGzt5k1oA2xSbpSDhty6760wlv3UOjyMS5s"];
        assert_eq!(signatures, expected);
        let expected =
            ["YjcG6LuHnRuLge9CUlxqACWF_zT5bpM03mrKN8j4o3A", "7Ya9FE1JooJc23VXWbZqwQaF7ObucFdRGsisUGFgQqU"];
        assert_eq!([encode_hash(&ours.initiator), encode_hash(&ours.responder)], expected);
    }

    #[test]
    fn authentication_requires_identical_handshake_parameters() {
        let ours = handshake(1, PARAMS);
        let signature = handshake(1, PARAMS).signature(LinkRole::Initiator);
        assert!(ours.verify(LinkRole::Initiator, &signature));
        assert!(!ours.verify(LinkRole::Responder, &signature), "a reflected signature should be rejected");
        assert!(!ours.verify(LinkRole::Initiator, &signature[..31]));
        for (index, other) in variants().iter().enumerate() {
            for role in [LinkRole::Initiator, LinkRole::Responder] {
                assert!(!ours.verify(role, &other.signature(role)), "{index}");
            }
        }
    }

    #[test]
    fn records_decrypt_only_at_other_end_of_same_link() {
        let encrypt = |handshake: &Handshake, role| {
            let mut record = b"frame".to_vec();
            let tag = handshake.ciphers(role).0.encrypt([5, 0, 0, 0], &mut record).unwrap();
            [&record[..], &tag].concat()
        };
        let decrypts = |handshake: &Handshake, role, record: &[u8]| {
            handshake.ciphers(role).1.decrypt([5, 0, 0, 0], &mut record.to_vec()).is_ok()
        };
        let ours = handshake(1, PARAMS);
        for (role, other) in
            [(LinkRole::Initiator, LinkRole::Responder), (LinkRole::Responder, LinkRole::Initiator)]
        {
            let record = encrypt(&ours, role);
            assert!(decrypts(&ours, other, &record));
            assert!(!decrypts(&ours, role, &record), "a reflected record should be rejected");
            assert!(variants().iter().all(|handshake| !decrypts(handshake, other, &record)));
        }
    }
}
