//! The invalidations that one connection gets, for its own reads or for those of another.
//!
//! Invariant: they go only to connections of the API key that has asked for them.

use super::{Client, Edge, Principal};
use crate::feed::Watcher;
use crate::node::Redirect;
use crate::security::Right;

/// Watches, and the client that may learn of their keys.
pub(crate) struct Invalidations {
    pub(crate) watcher: Watcher,
    /// Any change to its API key must close the connection.
    pub(crate) principal: Principal,
}

impl Invalidations {
    /// Whether they would be the same for `other`.
    pub(crate) fn are_for(&self, other: &Principal) -> bool {
        self.principal.reads_like(other)
    }
}

impl Edge {
    /// Begins without any watch, at the expense of `principal`.
    pub(crate) fn invalidations(&self, principal: &Principal) -> Invalidations {
        let account = self.tenants.of(principal).tracked.clone();
        Invalidations {
            watcher: self.node.feed.watcher(Some(account)),
            principal: principal.clone(),
        }
    }

    /// Returns where other connections send their invalidations to `target`, provided that its API
    /// key has the name `tenant`, and may read all keys with `prefixes`. Several keys can share a name.
    pub(crate) fn redirect_to<'a>(
        &self,
        target: &'a Client,
        tenant: &str,
        prefixes: &[Box<[u8]>],
    ) -> Option<&'a Invalidations> {
        let is_own = |principal: &Principal| {
            let may_read = |prefix: &[u8]| principal.check_name(Right::Read, prefix).is_ok();
            principal.key_name().unwrap_or_default() == tenant
                && prefixes.iter().all(|prefix| may_read(prefix))
        };
        let principal = target.state.lock().principal.clone().filter(is_own)?;
        // This fails if another connection has chosen the same target before.
        let _ = target.redirected.set(self.invalidations(&principal));
        target.redirected.get().filter(|own| is_own(&own.principal))
    }

    /// Answers the nodes that look for the target of a redirect. It never returns.
    pub(crate) async fn serve_redirects(self) {
        loop {
            let (redirect, respond_to) = self.node.redirects.receive().await;
            // Sending fails if the request has timed out.
            let _ = respond_to.send(self.broadcast_to(&redirect).await.is_some());
        }
    }

    async fn broadcast_to(&self, redirect: &Redirect) -> Option<()> {
        let target = self.redis_clients.get(redirect.client)?;
        let Redirect {
            tenant, prefixes, ..
        } = redirect;
        let watcher = &self.redirect_to(&target, tenant, prefixes)?.watcher;
        watcher.watch_prefixes(prefixes).await.ok()
    }
}
