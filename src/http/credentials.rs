//! Determines which credential a path requires, and extracts that credential from the request
//! headers. [`crate::edge`] then validates it.
//!
//! A malicious web page could make a browser send requests that need no credential, or with the
//! Basic credentials that it remembers. This module rejects such cross-site requests.
//!
//! Invariant: a path is public only if this module explicitly lists it as public.

use std::collections::BTreeMap;

use base64::prelude::{BASE64_STANDARD as BASE64, Engine as _};
use hyper::Request;
use hyper::header::HeaderName;
use parking_lot::Mutex;

use super::console;
use super::headers::Fields;
use super::host::AllowedHosts;
use super::shared::error::{ApiError, excerpt};
use super::shared::paths::{ADMIN_METRICS, METRICS, OPENAPI, PREFIX, PROBES};
use super::shared::request::is_local;
use crate::client::encrypted_key;
use crate::edge::{Caller, Edge, Principal};
use crate::security::{
    Hash, Keyring, PROOF_HEADER, ReplayGuard, Right, Security, SharedKeyring, SignedRequest, hash,
};
use crate::types::{NodeId, UnixMs};

/// The header that can carry an API key as an alternative to `Authorization: Bearer`.
pub(super) const KEY_HEADER: HeaderName = HeaderName::from_static("x-api-key");

/// The authentication rules for each path.
pub(super) struct AccessRules {
    cluster: String,
    node_id: NodeId,
    hosts: AllowedHosts,
    keyring: SharedKeyring,
    replays: Mutex<ReplayGuard>,
    /// Rejects replays of requests that carry an encrypted API key. Each API key (indexed by its
    /// hash) has its own nonce cache, so that one client cannot fill the cache for all others.
    key_replays: Mutex<BTreeMap<Hash, ReplayGuard>>,
}

/// How a request was authenticated.
#[derive(Debug)]
pub(super) enum Admitted {
    /// The path needs no credential.
    Public,
    /// The request runs with the permissions of this principal.
    As(Principal),
    /// A member signed the request. Holds the body hash that the signature covers. The caller must
    /// still check the actual body against this hash.
    Signed(Hash),
}

impl AccessRules {
    /// Creates the access rules. `hosts` lists the host names allowed for requests that need no
    /// credential.
    pub(super) fn new(
        security: &Security,
        cluster: &str,
        node_id: &NodeId,
        hosts: AllowedHosts,
    ) -> AccessRules {
        AccessRules {
            cluster: cluster.into(),
            node_id: node_id.clone(),
            hosts,
            keyring: security.keyring(),
            replays: Mutex::default(),
            key_replays: Mutex::default(),
        }
    }

    /// Authenticates and authorizes a request. `fields` are its validated headers.
    ///
    /// # Errors
    /// 401 if the credential is missing or invalid, 403 if it has insufficient permissions.
    pub(super) fn admit<B>(
        &self,
        request: &Request<B>,
        fields: &Fields<'_>,
        caller: &Caller,
        edge: &Edge,
    ) -> Result<Admitted, ApiError> {
        let path = request.uri().path();
        let is_local = || is_local(caller, request.headers());
        let is_probe = PROBES.contains(&path);
        if let Some(rejection) = caller.rejection.filter(|_| !is_probe) {
            return Err(rejection.into());
        }
        if is_probe || path == OPENAPI {
            return Ok(Admitted::Public);
        }

        let decrypted = self.decrypt_api_key(request, fields, edge)?;
        let token = decrypted
            .as_deref()
            .or_else(|| credential(fields, "bearer"));
        let token = token.or_else(|| fields.api_key?.to_str().ok());
        // This comes last, because it may be meant for a proxy in front of the node.
        let basic = token.is_none().then(|| Basic::of(fields)).flatten();
        let token = token.or(basic.as_ref().map(|basic| &*basic.password));

        let token_holder = |denial| {
            token
                .and_then(|token| edge.authorizer.token_holder(token))
                .ok_or(denial)
        };
        let client = || {
            edge.authorizer
                .client(token, is_local)
                .or_else(token_holder)
        };
        let operator = |right| {
            let principal = edge
                .authorizer
                .operator(token, is_local, right)
                .or_else(token_holder)?;
            principal.check_any(right).map(|()| principal)
        };

        let principal = if path.starts_with(PREFIX) {
            client()?
        } else if path == crate::link::PATH && self.keyring.is_some() {
            // The link handshake authenticates the peer, so the upgrade request needs no
            // credential.
            return Ok(Admitted::Public);
        } else if path.starts_with("/internal/") {
            match &self.keyring {
                Some(keyring) => {
                    let keyring = keyring.borrow().clone();
                    return self.admit_member(request, &keyring, edge.node.clock.wall());
                }
                None => edge.authorizer.operator(None, is_local, Right::Operate)?,
            }
        } else if [METRICS, ADMIN_METRICS].contains(&path) {
            operator(Right::Metrics)?
        } else if path.starts_with("/admin/") {
            operator(Right::Operate)?
        } else {
            client()?
        };

        match (&principal, &basic) {
            (Principal::Anonymous, _) => {
                self.check_host(fields)?;
                check_site(fields, edge)?;
            }
            (_, Some(Basic { user, .. })) if !principal.has_username(user.as_bytes()) => {
                return Err(ApiError::unauthorized(
                    "wrong username: use the name of the API key, or none",
                ));
            }
            (_, Some(_)) => check_site(fields, edge)?,
            (_, None) => {}
        }
        Ok(Admitted::As(principal))
    }

    /// Decrypts the API key in the `Authorization` header. Returns `None` if the header does not
    /// hold an encrypted key. The `encrypted_key` module describes the scheme.
    fn decrypt_api_key<B>(
        &self,
        request: &Request<B>,
        fields: &Fields<'_>,
        edge: &Edge,
    ) -> Result<Option<String>, ApiError> {
        let Some(encrypted) = credential(fields, encrypted_key::SCHEME) else {
            return Ok(None);
        };

        let target = request
            .uri()
            .path_and_query()
            .map_or("/", |target| target.as_str());
        let decrypted = encrypted_key::decrypt(
            encrypted,
            (self.node_id.as_str(), request.method().as_str(), target),
            |first| edge.authorizer.hash_by_prefix(&first),
        );
        // If decryption fails, return an empty API key, which matches no client. This is not an
        // error yet: a node without API keys may still serve the request.
        let Some((api_key, at_ms, nonce)) = decrypted else {
            return Ok(Some(String::new()));
        };

        let mut replays = self.key_replays.lock();
        let admitted = replays.entry(hash(api_key.as_bytes())).or_default().admit(
            UnixMs(at_ms),
            nonce,
            edge.node.clock.wall(),
        );
        admitted.map_err(|stale| ApiError::unauthorized(format!("API key rejected: {stale}")))?;
        Ok(Some(api_key))
    }

    fn admit_member<B>(
        &self,
        request: &Request<B>,
        keyring: &Keyring,
        now: UnixMs,
    ) -> Result<Admitted, ApiError> {
        let header = request
            .headers()
            .get(PROOF_HEADER)
            .and_then(|value| value.to_str().ok());
        let call = SignedRequest {
            cluster: &self.cluster,
            node: &self.node_id,
            method: request.method().as_str(),
            target: request
                .uri()
                .path_and_query()
                .map_or("/", |target| target.as_str()),
        };
        let checked = call.verify(keyring, header, &mut self.replays.lock(), now);
        checked
            .map(Admitted::Signed)
            .map_err(|error| ApiError::unauthorized(error.to_string()))
    }

    /// Rejects a request for another site's name, as after DNS rebinding.
    fn check_host(&self, fields: &Fields<'_>) -> Result<(), ApiError> {
        match fields.host.filter(|host| !self.hosts.allows(*host)) {
            Some(host) => Err(ApiError::forbidden(format!(
                "host {} is not allowed without authentication: expected {}. Use --allow-host to add a name",
                excerpt(host.text),
                self.hosts.accepted()
            ))),
            None => Ok(()),
        }
    }
}

/// The credentials of Basic authentication (RFC 7617), which clients take from a URL.
struct Basic {
    user: String,
    password: String,
}

impl Basic {
    fn of(fields: &Fields<'_>) -> Option<Basic> {
        let decoded = BASE64.decode(credential(fields, "basic")?).ok()?;
        let (user, password) = str::from_utf8(&decoded).ok()?.split_once(':')?;
        Some(Basic {
            user: user.into(),
            password: password.into(),
        })
    }
}

/// Rejects a request that another site has made a browser send (CSRF).
///
/// Another member's address is allowed as the `Origin`, so that its web console can switch to this
/// node if that member goes down.
fn check_site(fields: &Fields<'_>, edge: &Edge) -> Result<(), ApiError> {
    if is_cross_site(fields) && console::member_origin(&edge.node, fields.origin).is_none() {
        return Err(ApiError::forbidden(
            "cross-site browser requests are not allowed without `Authorization: Bearer KEY`",
        ));
    }
    Ok(())
}

/// Returns the credential in the `Authorization` header, if the header uses `scheme`.
fn credential<'a>(fields: &Fields<'a>, scheme: &str) -> Option<&'a str> {
    let (actual_scheme, token) = fields.authorization?.to_str().ok()?.split_once(' ')?;
    actual_scheme
        .eq_ignore_ascii_case(scheme)
        .then_some(token.trim())
}

/// Whether a browser sent the request on behalf of another site. Uses `Sec-Fetch-Site` (W3C Fetch
/// Metadata) if present, and `Origin` (RFC 6454) otherwise. Only browsers send these headers.
fn is_cross_site(fields: &Fields<'_>) -> bool {
    if let Some(site) = fields.fetch_site {
        return site != "same-origin" && site != "none";
    }
    fields.origin.is_some_and(|origin| {
        let authority = origin
            .to_str()
            .ok()
            .and_then(|origin| Some(origin.split_once("://")?.1));
        authority.is_none() || authority != fields.host.map(|host| host.text)
    })
}
