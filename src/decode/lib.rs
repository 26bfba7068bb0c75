//! Turns the files that users supply into text, certificates and private keys, for nodes and clients
//! alike.
//!
//! Invariant: no error quotes its input, because any file may hold a secret.

#![forbid(unsafe_code)]

use std::io;

use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{CertificateError, crypto};
use tokio_rustls::rustls;

const BEGIN: &str = "-----BEGIN ";
const KEY_TYPES: &str = "use RSA of 2048 bits or more, ECDSA with P-256 or P-384, or Ed25519";

/// Why a file cannot be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The file is binary, or in a legacy encoding.
    #[error("not a text file; save it as UTF-8, and a certificate or key in PEM format")]
    NotText,
    /// The text has no certificate.
    #[error("no certificate found; expected PEM format")]
    NoCertificate,
    /// The text has no private key.
    #[error("no private key found; expected PEM format")]
    NoKey,
    /// A block has lost its line breaks, or shares a line with another.
    #[error(
        "invalid PEM: each BEGIN and END marker must be on a line of its own; were line breaks lost?"
    )]
    LineBreaks,
    /// A block is incomplete, or is not base64.
    #[error("invalid PEM: a block is cut off or damaged")]
    Damaged,
    /// The private key needs a passphrase.
    #[error("the private key has a passphrase; remove it with `openssl pkey -in OLD -out NEW`")]
    Encrypted,
    /// The private key is of a type that the TLS library lacks.
    #[error("the private key is damaged or of an unsupported type; {KEY_TYPES}")]
    KeyType,
}

/// Decodes a text file: as UTF-8, unless its byte order mark says otherwise. Lines end in `\n`.
///
/// # Errors
/// [`DecodeError::NotText`].
pub fn text(bytes: &[u8]) -> Result<String, DecodeError> {
    match encoding_rs::UTF_8.decode(bytes) {
        (text, _, false) => Ok(text.replace("\r\n", "\n").replace('\r', "\n")),
        (.., true) => Err(DecodeError::NotText),
    }
}

/// Returns all certificates in a PEM text, and at least one.
///
/// # Errors
/// Fails unless each certificate that begins in the text can be read.
pub fn certificates(text: &str) -> Result<Vec<CertificateDer<'static>>, DecodeError> {
    let text = pem_lines(text)?;
    let certificates = CertificateDer::pem_slice_iter(text.as_bytes());
    let certificates: Vec<_> = certificates
        .collect::<Result<_, _>>()
        .map_err(|_| DecodeError::Damaged)?;

    // The parser skips a block that it does not understand, which would drop a CA in silence.
    let labels = text.lines().filter(|line| line.starts_with(BEGIN));
    match labels
        .filter(|line| line.ends_with("CERTIFICATE-----"))
        .count()
    {
        0 => Err(DecodeError::NoCertificate),
        count if count == certificates.len() => Ok(certificates),
        _ => Err(DecodeError::Damaged),
    }
}

/// Returns the first private key in a PEM text.
///
/// # Errors
/// Fails unless it has one that [`provider`] can use.
pub fn private_key(text: &str) -> Result<PrivateKeyDer<'static>, DecodeError> {
    let text = pem_lines(text)?;
    let key = PrivateKeyDer::from_pem_slice(text.as_bytes()).map_err(|error| match error {
        _ if text.contains("ENCRYPTED") => DecodeError::Encrypted,
        pem::Error::NoItemsFound => DecodeError::NoKey,
        _ => DecodeError::Damaged,
    })?;

    let loaded = provider().key_provider.load_private_key(key.clone_key());
    loaded.map(|_| key).map_err(|_| DecodeError::KeyType)
}

/// Returns the cryptography for TLS.
#[must_use]
#[expect(deprecated, reason = "deny.toml says why shoal uses ring")]
pub fn provider() -> std::sync::Arc<crypto::CryptoProvider> {
    crypto::ring::default_provider().into()
}

/// Rewords the error of a TLS handshake, where that of the library names no cause.
#[must_use]
pub fn explain_handshake(error: io::Error) -> io::Error {
    let cause = error.get_ref().and_then(|inner| inner.downcast_ref());
    let reason = match cause {
        Some(rustls::Error::InvalidCertificate(
            CertificateError::UnsupportedSignatureAlgorithmContext { .. }
            | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. },
        )) => format!("it is signed with an unsupported key or algorithm; for the CA, {KEY_TYPES}"),
        // rustls has no variant for this one.
        Some(rustls::Error::InvalidCertificate(CertificateError::Other(other)))
            if format!("{other:?}").contains("CaUsedAsEndEntity") =>
        {
            "it is a CA certificate, as `openssl req -x509` makes by default; add \
             `-addext basicConstraints=critical,CA:FALSE`, or use a certificate that the CA has issued"
                .into()
        }
        _ => return error,
    };
    io::Error::new(error.kind(), format!("invalid peer certificate: {reason}"))
}

/// Removes comments, indentation, and the byte order marks of files that were joined.
fn pem_lines(text: &str) -> Result<String, DecodeError> {
    let is_blank = |letter: char| letter.is_whitespace() || letter == '\u{feff}';
    let lines = text.lines().map(|line| line.trim_matches(is_blank));
    let lines = Vec::from_iter(lines.filter(|line| !line.starts_with('#')));

    let has_marker = |line: &&&str| line.contains(BEGIN) || line.contains("-----END ");
    let is_alone = |line: &&str| {
        let label = line
            .strip_prefix("-----")
            .and_then(|rest| rest.strip_suffix("-----"));
        label.is_some_and(|label| !label.contains("--"))
    };
    if lines.iter().filter(has_marker).all(is_alone) {
        Ok(lines.join("\n"))
    } else {
        Err(DecodeError::LineBreaks)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn generate() -> (String, String) {
        let pair = rcgen::generate_simple_self_signed(["node".into()]).unwrap();
        (pair.cert.pem(), pair.signing_key.serialize_pem())
    }

    #[test]
    fn text_is_the_same_with_any_mark_and_line_ends() {
        let utf16 = Vec::from_iter(
            "\u{feff}é\r\nb\r\n"
                .encode_utf16()
                .flat_map(u16::to_le_bytes),
        );
        for bytes in ["é\nb\n", "\u{feff}é\r\nb\r\n", "é\rb\r"].map(str::as_bytes) {
            assert_eq!(text(bytes).as_deref(), Ok("é\nb\n"));
        }
        assert_eq!(text(&utf16).as_deref(), Ok("é\nb\n"));
        assert_eq!(text(b"caf\xe9"), Err(DecodeError::NotText));
    }

    #[test]
    fn bundle_has_all_of_its_certificates_or_is_refused() {
        let (first, second) = (generate().0, generate().0);
        let count = |bundle: String| certificates(&bundle).map(|all| all.len());
        let indented = second.replace('\n', " \n    ");
        assert_eq!(count(format!("\u{feff}{first}\u{feff}{indented}")), Ok(2));

        let joined = format!("{}{second}", first.trim_end());
        assert_eq!(count(joined), Err(DecodeError::LineBreaks));
        for damaged in [
            format!("{}\n{second}", &first[..200]),
            format!("{first}{}", &second[..200]),
            format!("{first}{}", second.replace("CERT", "TRUSTED CERT")),
        ] {
            assert_eq!(count(damaged), Err(DecodeError::Damaged));
        }
    }

    #[test]
    fn unusable_key_is_refused_with_its_cause() {
        let (certificate, key) = generate();
        assert!(private_key(&format!("\u{feff}{certificate}{key}")).is_ok());
        for (text, error) in [
            (key.replace('\n', " "), DecodeError::LineBreaks),
            (key.replace('\n', "\\n"), DecodeError::LineBreaks),
            (key.replace('\n', ""), DecodeError::LineBreaks),
            (
                key.replace("PRIVATE", "ENCRYPTED PRIVATE"),
                DecodeError::Encrypted,
            ),
            (key[..100].into(), DecodeError::Damaged),
            (
                certificate.replace("CERTIFICATE", "PRIVATE KEY"),
                DecodeError::KeyType,
            ),
            (certificate, DecodeError::NoKey),
        ] {
            assert_eq!(private_key(&text).map(drop), Err(error));
        }
    }
}
