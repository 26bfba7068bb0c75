//! Authenticates clients by API key, and authorizes their operations on cache keys.
//!
//! Each protocol implementation extracts the API key from the request. Invariant: a remote client
//! without a valid API key is accepted only if the operator has explicitly enabled anonymous
//! access.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;

use arc_swap::ArcSwap;

use crate::runtime::NodeClock;
use crate::security::{ApiKeys, Grant, Hash, OpenTo, Right, Security, TokenIssuer};
use crate::types::{Database, Key, Scope, UptimeMs};

/// Authenticates clients by their API keys.
pub(crate) struct Authorizer {
    api_keys: Option<Arc<ArcSwap<ApiKeys>>>,
    open_to: OpenTo,
    tokens: TokenIssuer,
    clock: NodeClock,
}

/// The authenticated identity of the sender of a request.
#[derive(Clone, Debug)]
pub(crate) enum Principal {
    /// A client that was accepted without an API key.
    Anonymous,
    /// A client with an API key.
    Client(Arc<Grant>),
    /// A cluster member, which has all permissions.
    Trusted,
}

/// The reason why a request was denied. A denied request has no effect.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Denial {
    /// The client sent no API key.
    #[error("API key required")]
    NoKey,
    /// The client's API key is not in the API key file.
    #[error("unknown API key")]
    UnknownKey,
    /// The node has no API keys, and the client is remote.
    #[error(
        "this node has no API keys and serves only local clients. Create a key with `shoal key NAME --file api-keys` and pass that file \
         to every node with --api-keys-file, or start the nodes with --anonymous-clients"
    )]
    NoKeys,
    /// The API key does not grant the required permission (`right`) for any cache key.
    #[error("API key {:?} is not allowed to {right}", .grant.name)]
    Right { grant: Arc<Grant>, right: Right },
    /// The API key grants `right`, but none of its allowed prefixes matches the requested cache
    /// key.
    #[error("API key {:?} has no {right} access to the requested cache key; allowed prefixes: {}", .grant.name, .grant.describe_prefixes())]
    Prefix { grant: Arc<Grant>, right: Right },
    /// No client may publish to this channel.
    #[error(
        "channels that start with __keyspace or __keyevent are reserved for keyspace notifications"
    )]
    ReservedChannel,
}

impl Authorizer {
    pub(super) fn new(security: &Security, clock: NodeClock) -> Authorizer {
        Authorizer {
            api_keys: security.api_keys(),
            open_to: security.open_to(),
            tokens: TokenIssuer::default(),
            clock,
        }
    }

    /// Authenticates a client by its API key. `is_local` returns whether the client is on the
    /// node's machine.
    ///
    /// # Errors
    /// Returns [`Denial::NoKey`], [`Denial::UnknownKey`] or [`Denial::NoKeys`].
    pub(crate) fn client(
        &self,
        api_key: Option<&str>,
        is_local: impl FnOnce() -> bool,
    ) -> Result<Principal, Denial> {
        self.identify(api_key, is_local, OpenTo::Clients)
    }

    /// Authenticates the sender of an admin request, and checks that the sender has the permission
    /// `right`.
    ///
    /// # Errors
    /// Returns the same errors as [`Authorizer::client`], or [`Denial::Right`] if the sender lacks
    /// the permission.
    pub(crate) fn operator(
        &self,
        api_key: Option<&str>,
        is_local: impl FnOnce() -> bool,
        right: Right,
    ) -> Result<Principal, Denial> {
        let principal = self.identify(api_key, is_local, OpenTo::Everyone)?;
        principal.check_any(right).map(|()| principal)
    }

    /// Authenticates a client. A client without an API key is accepted as anonymous in two cases:
    /// - The node's settings allow this kind of request without an API key
    ///   (`self.open_to >= required`).
    /// - The client is local, and the node has no API keys.
    fn identify(
        &self,
        api_key: Option<&str>,
        is_local: impl FnOnce() -> bool,
        required: OpenTo,
    ) -> Result<Principal, Denial> {
        match (&self.api_keys, api_key) {
            (Some(keys), Some(api_key)) => keys
                .load()
                .grant(api_key)
                .map(Principal::Client)
                .ok_or(Denial::UnknownKey),
            _ if self.open_to >= required => Ok(Principal::Anonymous),
            (Some(_), None) => Err(Denial::NoKey),
            (None, _) if is_local() => Ok(Principal::Anonymous),
            (None, _) => Err(Denial::NoKeys),
        }
    }

    /// Returns a token that this process accepts in place of the principal's API key, if it has
    /// one.
    pub(crate) fn token_for(&self, principal: &Principal) -> Option<String> {
        let Principal::Client(grant) = principal else {
            return None;
        };
        Some(
            self.tokens
                .issue(grant, self.clock.uptime_ms(), &mut rand::rng()),
        )
    }

    /// Authenticates a client by a token. Only HTTP accepts tokens, because only the console needs
    /// them.
    pub(crate) fn token_holder(&self, token: &str) -> Option<Principal> {
        let keys = self.api_keys.as_ref()?.load();
        self.tokens
            .verify(token, &keys, self.clock.uptime_ms())
            .map(Principal::Client)
    }

    /// Returns whether API keys are configured.
    pub(crate) fn has_keys(&self) -> bool {
        self.api_keys.is_some()
    }

    /// Returns the API key hash that starts with `hash_prefix`.
    ///
    /// The node needs the full hash to decrypt an encrypted API key, because the encryption key is
    /// derived from the hash. The client sends only a prefix of the hash.
    pub(crate) fn hash_by_prefix(&self, hash_prefix: &[u8]) -> Option<Hash> {
        self.api_keys
            .as_ref()?
            .load()
            .find_hash_by_prefix(hash_prefix)
    }

    /// Returns `true` if the principal's API key or token is still valid. Event streams and Redis
    /// sessions call this to detect revoked keys.
    pub(crate) fn is_still_valid(&self, principal: &Principal) -> bool {
        match (principal, &self.api_keys) {
            (Principal::Client(grant), Some(keys)) => {
                // Redis sessions call this for every command, so avoid reading the clock.
                let is_expired = grant.expires_at != UptimeMs::NEVER
                    && grant.expires_at <= self.clock.uptime_ms();
                !is_expired && keys.load().is_current(grant)
            }
            _ => true,
        }
    }

    /// Waits until [`Authorizer::is_still_valid`] fails. No task is woken for that, but each timeout
    /// check polls a client's connection.
    pub(crate) async fn until_changed(&self, principal: &Principal) {
        poll_fn(|_| {
            if self.is_still_valid(principal) {
                Poll::Pending
            } else {
                Poll::Ready(())
            }
        })
        .await;
    }

    /// Returns `true` if the principal's API key has been removed, and not merely given other
    /// rights.
    pub(super) fn is_revoked(&self, principal: &Principal) -> bool {
        matches!((principal, &self.api_keys), (Principal::Client(grant), Some(keys)) if !keys.load().has_key_of(grant))
    }

    /// Describes this node's client authentication settings. `shoal doctor` compares this text
    /// across nodes to find mismatched API keys or access settings.
    pub(super) fn describe(&self) -> String {
        let keys = self
            .api_keys
            .as_ref()
            .map(|keys| format!("API keys {}", keys.load().fingerprint()));
        match (self.open_to, keys) {
            (OpenTo::Everyone, _) => "everyone".into(),
            (OpenTo::Clients, None) => "all clients".into(),
            (OpenTo::Clients, Some(keys)) => format!("all clients (admin access requires {keys})"),
            (OpenTo::OwnMachine, None) => "local clients only".into(),
            (OpenTo::OwnMachine, Some(keys)) => format!("clients with {keys}"),
        }
    }
}

impl Principal {
    /// Returns the name of the API key, if there is one.
    pub(crate) fn key_name(&self) -> Option<&str> {
        if let Principal::Client(grant) = self {
            Some(&grant.name)
        } else {
            None
        }
    }

    /// Whether both have one name, and may read the same keys. The name alone says nothing about
    /// rights, because several API keys can share it.
    pub(crate) fn reads_like(&self, other: &Principal) -> bool {
        self.key_name() == other.key_name()
            && self.prefixes() == other.prefixes()
            && self.check_any(Right::Read).is_ok() == other.check_any(Right::Read).is_ok()
    }

    /// Whether a client may give `name` beside this API key: the key's own name, or none, for which
    /// Redis clients send `default`.
    pub(crate) fn has_username(&self, name: &[u8]) -> bool {
        matches!(name, b"" | b"default") || self.key_name().map(str::as_bytes) == Some(name)
    }

    /// Returns the key prefixes that the principal may read or write. An empty list means no
    /// restriction.
    pub(crate) fn prefixes(&self) -> &[String] {
        if let Principal::Client(grant) = self {
            grant.prefixes()
        } else {
            &[]
        }
    }

    /// Returns the parts of `wanted` for which the principal has the permission `right`. They do not
    /// overlap.
    ///
    /// # Errors
    /// Returns [`Denial::Right`].
    pub(crate) fn scopes(&self, right: Right, wanted: Scope) -> Result<Vec<Scope>, Denial> {
        self.check_any(right)?;
        let database = Database::of(wanted.prefix());
        let granted = self.prefixes().iter();
        let mut granted = Vec::from_iter(granted.map(|prefix| database.scope(prefix.as_bytes())));
        if granted.is_empty() || granted.iter().any(|scope| scope.contains(&wanted)) {
            return Ok(vec![wanted]);
        }

        granted.retain(|scope| scope.prefix().starts_with(wanted.prefix()));
        granted.sort();
        granted.dedup_by(|later, earlier| earlier.contains(later));
        Ok(granted)
    }

    /// Checks that the principal has the permission `right` for the cache key `key`.
    ///
    /// # Errors
    /// Returns [`Denial::Right`] or [`Denial::Prefix`].
    pub(crate) fn check(&self, right: Right, key: &Key) -> Result<(), Denial> {
        self.check_prefix(right, key.as_bytes())
    }

    /// Checks that the principal has the permission `right` for all stored keys that start with
    /// `prefix`. An API key grants the same permissions in every database.
    ///
    /// # Errors
    /// Returns [`Denial::Right`] or [`Denial::Prefix`].
    pub(crate) fn check_prefix(&self, right: Right, prefix: &[u8]) -> Result<(), Denial> {
        self.check_name(right, Database::strip(prefix))
    }

    /// Like [`Principal::check_prefix`], for a name within a database.
    ///
    /// # Errors
    /// Returns [`Denial::Right`] or [`Denial::Prefix`].
    pub(crate) fn check_name(&self, right: Right, name: &[u8]) -> Result<(), Denial> {
        match self {
            Principal::Client(grant) if !grant.allows(right, name) => Err(denied(grant, right)),
            _ => Ok(()),
        }
    }

    /// Checks that the principal has the permission `right` for at least one cache key.
    ///
    /// # Errors
    /// Returns [`Denial::Right`].
    pub(crate) fn check_any(&self, right: Right) -> Result<(), Denial> {
        match self {
            Principal::Client(grant) if !grant.has(right) => Err(denied(grant, right)),
            _ => Ok(()),
        }
    }
}

fn denied(grant: &Arc<Grant>, right: Right) -> Denial {
    let grant = grant.clone();
    if grant.has(right) {
        Denial::Prefix { grant, right }
    } else {
        Denial::Right { grant, right }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::time::Duration;

    use rand::SeedableRng;
    use rand::rngs::StdRng;

    use super::*;
    use crate::runtime::WallClock;

    /// Authenticates a client request and an admin request, both without an API key, and returns
    /// the two results. `"."` means that the request was accepted.
    fn without_key(api_keys: bool, open_to: OpenTo, is_local: bool) -> [&'static str; 2] {
        let api_keys = api_keys.then(Arc::<ArcSwap<ApiKeys>>::default);
        let authorizer = Authorizer {
            api_keys,
            open_to,
            tokens: TokenIssuer::default(),
            clock: NodeClock::system(),
        };
        let operator = authorizer.operator(None, || is_local, Right::Operate);
        [authorizer.client(None, || is_local), operator].map(|result| match result {
            Ok(Principal::Anonymous) => ".",
            Err(Denial::NoKey) => "no key",
            Err(Denial::NoKeys) => "no keys",
            other => panic!("{other:?}"),
        })
    }

    #[test]
    fn access_without_a_key_is_local_unless_configured() {
        let (local, remote) = (true, false);
        assert_eq!(without_key(false, OpenTo::OwnMachine, local), [".", "."]);
        assert_eq!(
            without_key(false, OpenTo::OwnMachine, remote),
            ["no keys", "no keys"]
        );
        assert_eq!(
            without_key(true, OpenTo::OwnMachine, local),
            ["no key", "no key"]
        );
        assert_eq!(
            without_key(false, OpenTo::Clients, remote),
            [".", "no keys"]
        );
        assert_eq!(without_key(true, OpenTo::Clients, local), [".", "no key"]);
        assert_eq!(without_key(false, OpenTo::Everyone, remote), [".", "."]);
    }

    #[tokio::test(start_paused = true)]
    async fn token_expires_even_if_it_is_renewed_or_holds_a_stream_open() {
        let (key, grant) = Grant::issue(
            "admin",
            &[Right::Operate],
            &[],
            &mut StdRng::seed_from_u64(1),
        )
        .unwrap();
        let authorizer = Authorizer {
            api_keys: Some(Arc::new(ArcSwap::from_pointee(
                ApiKeys::parse(&grant.to_string()).unwrap(),
            ))),
            open_to: OpenTo::OwnMachine,
            tokens: TokenIssuer::default(),
            clock: NodeClock::simulated(WallClock::system()),
        };

        let token = authorizer
            .token_for(&authorizer.client(Some(&key), || true).unwrap())
            .unwrap();

        tokio::time::advance(Duration::from_hours(7)).await;
        let holder = authorizer.token_holder(&token).unwrap();
        let renewed = authorizer.token_for(&holder).unwrap();
        assert!(authorizer.is_still_valid(&holder));

        tokio::time::advance(Duration::from_hours(1)).await;
        assert!(authorizer.token_holder(&token).is_none());
        assert!(authorizer.token_holder(&renewed).is_none());
        assert!(!authorizer.is_still_valid(&holder));
    }

    #[test]
    fn admin_access_requires_the_permission_and_a_current_key() {
        let issue = |name, rights: &[Right], seed| {
            Grant::issue(name, rights, &[], &mut StdRng::seed_from_u64(seed)).unwrap()
        };
        let (metrics, metrics_grant) = issue("prometheus", &[Right::Metrics], 1);
        let (admin, operator) = issue("admin", &[Right::Operate], 2);
        let keys = |text: &str| ApiKeys::parse(text).unwrap();
        let file = Arc::new(ArcSwap::from_pointee(keys(&format!(
            "{metrics_grant}\n{operator}"
        ))));

        let authorizer = Authorizer {
            api_keys: Some(file.clone()),
            open_to: OpenTo::OwnMachine,
            tokens: TokenIssuer::default(),
            clock: NodeClock::system(),
        };
        let call = |key: &str, right| authorizer.operator(Some(key), || true, right);

        assert!(call(&metrics, Right::Metrics).is_ok() && call(&admin, Right::Metrics).is_ok());
        assert_matches!(call(&metrics, Right::Operate), Err(Denial::Right { .. }));

        let admitted = call(&admin, Right::Operate).unwrap();
        assert!(admitted.check_any(Right::Read).is_err() && authorizer.is_still_valid(&admitted));
        file.store(Arc::new(keys(&metrics_grant.to_string())));
        assert!(!authorizer.is_still_valid(&admitted));
    }
}
