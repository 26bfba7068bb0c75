//! The invalidations that one connection gets, for its own reads or for those of another.
//!
//! Invariant: they go only to connections of the API key that has asked for them.

use super::{Client, Edge, Principal};
use crate::feed::Watcher;
use crate::node::Redirect;

/// Watches, and the client that may learn of their keys.
pub(crate) struct Invalidations {
    pub(crate) watcher: Watcher,
    /// Any change to its API key must close the connection.
    pub(crate) principal: Principal,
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
    /// key has the name `tenant`.
    pub(crate) fn redirect_to<'a>(
        &self,
        target: &'a Client,
        tenant: &str,
    ) -> Option<&'a Invalidations> {
        let is_own = |principal: &Principal| principal.key_name().unwrap_or_default() == tenant;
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
        let watcher = &self.redirect_to(&target, &redirect.tenant)?.watcher;
        watcher.watch_prefixes(&redirect.prefixes).await.ok()
    }
}
