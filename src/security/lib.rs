//! Access control: cluster secrets, TLS and client API keys.
//!
//! This module loads, reloads and verifies credentials. It is independent of the transport:
//! `gossip` uses it for datagrams, `link` for connections between nodes, and `edge` for client
//! requests. Invariant: a reload is atomic, so if any file fails to load, nothing changes.

#![forbid(unsafe_code)]

mod api_key;
mod expiry;
mod file_cipher;
mod files;
mod noise;
mod prefixes;
mod redact;
mod replay;
mod secret;
mod session;
mod signature;
mod stream;
mod tls;
mod token;

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use arc_swap::ArcSwap;
use tokio::sync::watch;
use tracing::info;

pub use self::api_key::{ApiKeyError, ApiKeys, Grant, Right};
pub use self::file_cipher::FileCipher;
use self::files::Access;
pub use self::files::FileError;
pub use self::noise::{Decryptor, Encryptor, Handshake, NoiseError};
pub use self::redact::looks_like_secret;
pub use self::replay::{ReplayError, ReplayGuard, WINDOW_MS};
pub use self::secret::{KeyId, Keyring, Keys, Secret, SecretError};
pub use self::session::Session;
pub use self::signature::{
    Hash, PROOF_HEADER, SignatureError, SignedRequest, decode_hash, encode_hash, hash,
};
pub use self::stream::Stream;
pub use self::tls::{FIRST_BYTE, RENEWAL_DAYS, Tls, TlsConfig, TlsFailure};
pub use self::token::TokenIssuer;

/// A watch channel with the current cluster secrets. `None` if the node was started without a
/// secret; such a node must be restarted to use one.
pub type SharedKeyring = Option<watch::Receiver<Arc<Keyring>>>;

/// Minimum length of an API key. Shorter keys could be guessed.
const KEY_CHARS_MIN: usize = 20;

/// The source of the cluster secret.
#[derive(Clone, Debug)]
pub enum SecretSource {
    /// A file that other users must not be able to access.
    File(PathBuf),
    /// A credential file provided by a service manager such as systemd. Its permission bits are not
    /// checked, because the service manager controls access.
    Credential(PathBuf),
    /// Secrets read from an environment variable. They cannot be reloaded.
    Environment(Arc<Keyring>),
}

/// Specifies which clients may connect without an API key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum OpenTo {
    /// If no API keys are configured, only clients on the same machine have access. Otherwise,
    /// every client needs an API key.
    #[default]
    OwnMachine,
    /// Cache clients need no API key. Operators still need an API key if they connect from another
    /// machine.
    Clients,
    /// Neither cache clients nor operators need an API key.
    Everyone,
}

/// The locations of secrets, certificates and API keys.
#[derive(Clone, Debug, Default)]
pub struct SecurityConfig {
    /// The cluster secret. If `None`, any node with the same cluster name can join.
    pub secret: Option<SecretSource>,
    /// The TLS certificates. If `None`, connections use plain TCP.
    pub tls: Option<TlsConfig>,
    /// Path of the API keys file.
    pub api_keys: Option<PathBuf>,
    /// Specifies which clients may connect without an API key.
    pub open_to: OpenTo,
}

impl SecurityConfig {
    /// Returns the paths of all files in this configuration.
    #[must_use]
    pub fn files(&self) -> Vec<PathBuf> {
        let secret = match &self.secret {
            Some(SecretSource::File(path) | SecretSource::Credential(path)) => Some(path),
            Some(SecretSource::Environment(_)) | None => None,
        };
        let tls = self.tls.iter();
        let tls = tls.flat_map(|tls| {
            [
                Some(&tls.cert),
                Some(&tls.key),
                Some(&tls.ca),
                tls.client_ca.as_ref(),
            ]
        });
        let all = [secret, self.api_keys.as_ref()].into_iter().chain(tls);
        all.flatten().cloned().collect()
    }
}

/// The currently loaded credentials.
pub struct Security {
    config: SecurityConfig,
    keyring: Option<watch::Sender<Arc<Keyring>>>,
    tls: Option<Arc<Tls>>,
    api_keys: Option<Arc<ArcSwap<ApiKeys>>>,
}

impl fmt::Debug for Security {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.config.fmt(out)
    }
}

impl Security {
    /// Loads all secrets, certificates and keys.
    ///
    /// # Errors
    /// Fails if a file is unreadable, insecure or malformed.
    pub fn load(config: SecurityConfig) -> Result<Security, FileError> {
        let keyring = config.secret.as_ref().map(keyring).transpose()?;
        Ok(Security {
            keyring: keyring.map(watch::Sender::new),
            tls: config.tls.clone().map(Tls::load).transpose()?.map(Arc::new),
            api_keys: config
                .api_keys
                .as_deref()
                .map(api_keys)
                .transpose()?
                .map(ArcSwap::from_pointee)
                .map(Arc::new),
            config,
        })
    }

    /// Reloads all credentials. They take effect immediately.
    ///
    /// # Errors
    /// Fails if a file is unreadable, insecure or malformed. The current credentials then stay in
    /// effect.
    pub fn reload(&self) -> Result<(), FileError> {
        let new_keyring = self.config.secret.as_ref().map(keyring).transpose()?;
        let new_keys = self.config.api_keys.as_deref().map(api_keys).transpose()?;
        let store_tls = self.tls.as_ref().map(|tls| tls.reload()).transpose()?;
        if let Some(store) = store_tls {
            store();
        }
        if let (Some(sender), Some(keyring)) = (&self.keyring, new_keyring) {
            let ids: Vec<String> = keyring.ids().map(|id| id.to_string()).collect();
            info!(
                secrets = ids.join(","),
                "cluster secrets reloaded; encrypting with the first secret"
            );
            sender.send_replace(keyring);
        }
        if let (Some(keys), Some(new)) = (&self.api_keys, new_keys) {
            keys.store(Arc::new(new));
        }
        Ok(())
    }

    /// Returns the paths of the files that are read on reload.
    #[must_use]
    pub fn files(&self) -> Vec<PathBuf> {
        self.config.files()
    }

    /// Returns a watch channel with the current cluster secrets.
    #[must_use]
    pub fn keyring(&self) -> SharedKeyring {
        self.keyring.as_ref().map(watch::Sender::subscribe)
    }

    /// Returns the node's TLS state, if TLS is configured.
    #[must_use]
    pub fn tls(&self) -> Option<Arc<Tls>> {
        self.tls.clone()
    }

    /// Returns the API keys, if an API keys file is configured.
    #[must_use]
    pub fn api_keys(&self) -> Option<Arc<ArcSwap<ApiKeys>>> {
        self.api_keys.clone()
    }

    /// Returns the policy for clients that have no API key.
    #[must_use]
    pub fn open_to(&self) -> OpenTo {
        self.config.open_to
    }
}

/// Loads the keyring from `source`.
///
/// # Errors
/// Fails if the file is unreadable, insecure or malformed.
pub fn keyring(source: &SecretSource) -> Result<Arc<Keyring>, FileError> {
    let (path, access) = match source {
        SecretSource::Environment(keyring) => return Ok(keyring.clone()),
        SecretSource::File(path) => (path, Access::Private),
        SecretSource::Credential(path) => (path, Access::Managed),
    };
    let text = files::read(path, access)?;
    Keyring::parse(&text)
        .map(Arc::new)
        .map_err(|error| FileError::contents(path, error))
}

fn api_keys(path: &Path) -> Result<ApiKeys, FileError> {
    // Skip the file permission check for a systemd credential, because systemd controls access to
    // it.
    let is_systemd_credential =
        std::env::var_os("CREDENTIALS_DIRECTORY").is_some_and(|dir| path.starts_with(dir));
    let text = files::read(
        path,
        if is_systemd_credential {
            Access::Managed
        } else {
            Access::Private
        },
    )?;
    ApiKeys::parse(&text).map_err(|reason| FileError::contents(path, reason))
}

/// Reads a file that other users may read but not modify, such as a certificate or configuration
/// file.
///
/// # Errors
/// Fails if the file is unreadable or other users could modify it.
pub fn read_public_file(path: &Path) -> Result<String, FileError> {
    files::read(path, Access::Public)
}

/// Reads a file that only this process's user and groups may access, such as a PEM private key.
///
/// # Errors
/// Fails if the file is unreadable or other users could read or modify it.
pub fn read_private_file(path: &Path) -> Result<String, FileError> {
    files::read(path, Access::Private)
}

/// Reads a client's plaintext API key from a file.
///
/// # Errors
/// Fails if the file is unreadable or insecure, or does not contain a valid key.
pub fn read_api_key(path: &Path) -> Result<String, FileError> {
    let text = files::read(path, Access::Private)?;
    let key = text.trim();
    if key.len() < KEY_CHARS_MIN || !key.bytes().all(|byte| byte.is_ascii_graphic()) {
        let reason = format!(
            "expected an API key: one line of at least {KEY_CHARS_MIN} printable ASCII characters without spaces, as \
             printed to stderr by `shoal key NAME`"
        );
        return Err(FileError::contents(path, reason));
    }
    Ok(key.to_string())
}
