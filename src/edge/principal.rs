//! Who a client is by its API key, and what it may do with which keys of the cache.
//!
//! Finding the credential in a request is for the protocol. Invariant: a client on another machine without a right API key is a
//! principal only where the operator has said so.

use std::sync::Arc;

use arc_swap::ArcSwap;

use crate::model::Key;
use crate::security::{ApiKeys, Grant, Hash, OpenTo, Right, Security};

/// Knows clients by their API keys.
pub(crate) struct Authorizer {
    api_keys: Option<Arc<ArcSwap<ApiKeys>>>,
    open_to: OpenTo,
}

/// Who asks for something.
#[derive(Clone, Debug)]
pub(crate) enum Principal {
    /// A client that needs no API key.
    Anonymous,
    /// A client with an API key.
    Client(Arc<Grant>),
    /// A member of the cluster, which may do everything.
    Trusted,
}

/// Why a client may not do something. Nothing has changed then.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Denial {
    /// The client showed no API key.
    #[error("this takes an API key")]
    NoKey,
    /// The API key is not in the file.
    #[error("the API key is not known")]
    UnknownKey,
    /// There are no API keys, and the client is on another machine.
    #[error(
        "this node has no API keys, so it serves only callers on its own machine. Make a key with `shoal key NAME --file api-keys`, and \
         give that file to every node with --api-keys-file; or start the nodes with --anonymous-clients"
    )]
    NoKeys,
    /// The API key does not grant the right for any key of the cache.
    #[error("{:?} may not {right}", .grant.name)]
    Right { grant: Arc<Grant>, right: Right },
    /// The API key grants the right for other keys of the cache.
    #[error("{:?} may {right} only keys that begin with {}", .grant.name, .grant.reach())]
    Prefix { grant: Arc<Grant>, right: Right },
}

impl Authorizer {
    pub(super) fn new(security: &Security) -> Authorizer {
        Authorizer { api_keys: security.api_keys(), open_to: security.open_to() }
    }

    /// The client that shows this API key. `is_local` tells whether it is on the node's own machine.
    ///
    /// # Errors
    /// [`Denial::NoKey`], [`Denial::UnknownKey`] and [`Denial::NoKeys`].
    pub(crate) fn client(
        &self,
        shown: Option<&str>,
        is_local: impl FnOnce() -> bool,
    ) -> Result<Principal, Denial> {
        self.identify(shown, is_local, OpenTo::Clients)
    }

    /// The same for a call that only those with `right` may make, whatever keys of the cache it is about.
    ///
    /// # Errors
    /// Those of [`Authorizer::client`], and [`Denial::Right`].
    pub(crate) fn operator(
        &self,
        shown: Option<&str>,
        is_local: impl FnOnce() -> bool,
        right: Right,
    ) -> Result<Principal, Denial> {
        let principal = self.identify(shown, is_local, OpenTo::Everyone)?;
        principal.check_any(right).map(|()| principal)
    }

    /// `group` is the smallest one that the caller belongs to, if it comes from another machine.
    fn identify(
        &self,
        shown: Option<&str>,
        is_local: impl FnOnce() -> bool,
        group: OpenTo,
    ) -> Result<Principal, Denial> {
        match (&self.api_keys, shown) {
            (Some(keys), Some(shown)) => {
                keys.load().grant(shown).map(Principal::Client).ok_or(Denial::UnknownKey)
            }
            _ if self.open_to >= group => Ok(Principal::Anonymous),
            (Some(_), None) => Err(Denial::NoKey),
            (None, _) if is_local() => Ok(Principal::Anonymous),
            (None, _) => Err(Denial::NoKeys),
        }
    }

    /// Whether there are API keys.
    pub(crate) fn has_keys(&self) -> bool {
        self.api_keys.is_some()
    }

    /// The hash of an API key that begins with these bytes, to decrypt one that was sent encrypted.
    pub(crate) fn hash_from(&self, first: &[u8]) -> Option<Hash> {
        self.api_keys.as_ref()?.load().hash_from(first)
    }

    /// For an answer that goes on after its request was admitted, such as a stream of events: whether the principal would still be
    /// admitted.
    pub(crate) fn admits_still(&self, principal: &Principal) -> bool {
        match (principal, &self.api_keys) {
            (Principal::Client(grant), Some(keys)) => keys.load().hold(grant),
            _ => true,
        }
    }

    /// Whom this node serves, in words. The same for equal API keys.
    pub(super) fn describe(&self) -> String {
        let keys = self.api_keys.as_ref().map(|keys| format!("API keys {}", keys.load().fingerprint()));
        match (self.open_to, keys) {
            (OpenTo::Everyone, _) => "everyone".into(),
            (OpenTo::Clients, None) => "all clients".into(),
            (OpenTo::Clients, Some(keys)) => format!("all clients, and operators with {keys}"),
            (OpenTo::OwnMachine, None) => "callers on its own machine".into(),
            (OpenTo::OwnMachine, Some(keys)) => format!("clients with {keys}"),
        }
    }
}

impl Principal {
    /// The name of the API key, if there is one.
    pub(crate) fn key_name(&self) -> Option<&str> {
        if let Principal::Client(grant) = self { Some(&grant.name) } else { None }
    }

    /// The prefixes of the keys that it may read or write. Without any, all keys are in its reach.
    pub(crate) fn prefixes(&self) -> &[String] {
        if let Principal::Client(grant) = self { grant.prefixes() } else { &[] }
    }

    /// Checks the right for one key of the cache.
    ///
    /// # Errors
    /// [`Denial::Right`] and [`Denial::Prefix`], which name what was granted instead.
    pub(crate) fn check(&self, right: Right, key: &Key) -> Result<(), Denial> {
        self.check_prefix(right, key.as_bytes())
    }

    /// Checks the right for all keys of the cache that begin with `prefix`.
    ///
    /// # Errors
    /// [`Denial::Right`] and [`Denial::Prefix`].
    pub(crate) fn check_prefix(&self, right: Right, prefix: &[u8]) -> Result<(), Denial> {
        match self {
            Principal::Client(grant) if !grant.allows(right, prefix) => Err(denied(grant, right)),
            _ => Ok(()),
        }
    }

    /// Checks that there is some key of the cache for which it has the right.
    ///
    /// # Errors
    /// [`Denial::Right`].
    pub(crate) fn check_any(&self, right: Right) -> Result<(), Denial> {
        match self {
            Principal::Client(grant) if !grant.has(right) => Err(denied(grant, right)),
            _ => Ok(()),
        }
    }
}

fn denied(grant: &Arc<Grant>, right: Right) -> Denial {
    let grant = grant.clone();
    if grant.has(right) { Denial::Prefix { grant, right } } else { Denial::Right { grant, right } }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand::rngs::StdRng;

    use super::*;

    /// What a caller without a key gets: `.` if it is served.
    fn without_key(api_keys: bool, open_to: OpenTo, is_local: bool) -> [&'static str; 2] {
        let api_keys = api_keys.then(Arc::<ArcSwap<ApiKeys>>::default);
        let authorizer = Authorizer { api_keys, open_to };
        let operator = authorizer.operator(None, || is_local, Right::Operate);
        [authorizer.client(None, || is_local), operator].map(|result| match result {
            Ok(Principal::Anonymous) => ".",
            Err(Denial::NoKey) => "no key",
            Err(Denial::NoKeys) => "no keys",
            other => panic!("{other:?}"),
        })
    }

    #[test]
    fn without_a_key_a_node_serves_its_own_machine_and_whom_its_operator_said() {
        let (local, remote) = (true, false);
        assert_eq!(without_key(false, OpenTo::OwnMachine, local), [".", "."]);
        assert_eq!(without_key(false, OpenTo::OwnMachine, remote), ["no keys", "no keys"]);
        assert_eq!(without_key(true, OpenTo::OwnMachine, local), ["no key", "no key"]);
        assert_eq!(without_key(false, OpenTo::Clients, remote), [".", "no keys"]);
        assert_eq!(without_key(true, OpenTo::Clients, local), [".", "no key"]);
        assert_eq!(without_key(false, OpenTo::Everyone, remote), [".", "."]);
    }

    #[test]
    fn operators_have_the_right_for_what_they_call_as_long_as_their_key_is_in_the_file() {
        let issue = |name, rights: &[Right], seed| {
            Grant::issue(name, rights, &[], &mut StdRng::seed_from_u64(seed)).unwrap()
        };
        let (metrics, figures) = issue("prometheus", &[Right::Metrics], 1);
        let (admin, operator) = issue("admin", &[Right::Operate], 2);
        let keys = |text: &str| ApiKeys::parse(text).unwrap();
        let file = Arc::new(ArcSwap::from_pointee(keys(&format!("{figures}\n{operator}"))));
        let authorizer = Authorizer { api_keys: Some(file.clone()), open_to: OpenTo::OwnMachine };
        let call = |key: &str, right| authorizer.operator(Some(key), || true, right);
        assert!(call(&metrics, Right::Metrics).is_ok() && call(&admin, Right::Metrics).is_ok());
        assert!(matches!(call(&metrics, Right::Operate), Err(Denial::Right { .. })));
        let admitted = call(&admin, Right::Operate).unwrap();
        assert!(admitted.check_any(Right::Read).is_err() && authorizer.admits_still(&admitted));
        file.store(Arc::new(keys(&figures.to_string())));
        assert!(!authorizer.admits_still(&admitted));
    }
}
