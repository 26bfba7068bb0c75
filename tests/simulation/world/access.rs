//! Credentials and value padding for the simulated clients.

use std::sync::Arc;

use rand::SeedableRng;
use rand::rngs::StdRng;
use shoal::security::{Keyring, Secret};

/// Scenarios can pad values to a length in this range, so that a few writes are enough to cause
/// evictions.
const PADDED_BYTES: std::ops::Range<usize> = 10_000..20_000;

/// Client settings for building requests. If `keyring` is set, requests to `/internal` must be
/// signed with it.
#[derive(Clone)]
pub(crate) struct Access {
    pub(crate) keyring: Option<Arc<Keyring>>,
    /// Whether values are padded. See [`Access::pad`].
    pub(crate) pads_values: bool,
}

impl Access {
    /// Creates the credentials for one simulation run.
    pub(crate) fn new(seed: u64, has_secret: bool) -> Access {
        let keyring = has_secret.then(|| {
            let secret = Secret::generate(&mut StdRng::seed_from_u64(seed));
            Arc::new(Keyring::parse(&secret.to_text()).expect("generated secret should parse"))
        });
        Access {
            keyring,
            pads_values: false,
        }
    }

    /// Pads `value` with spaces if padding is enabled. Padded values vary in length, and are so
    /// large that only a few dozen fit on a node with a small memory limit.
    pub(crate) fn pad(&self, value: &str) -> String {
        if !self.pads_values {
            return value.to_string();
        }
        let hash = value.bytes().fold(7_usize, |sum, byte| {
            sum.wrapping_mul(31).wrapping_add(byte.into())
        });
        let bytes = PADDED_BYTES.start + hash % PADDED_BYTES.len();
        value.to_string() + &" ".repeat(bytes - value.len())
    }

    /// Removes the padding. A value with incorrect padding is returned unchanged.
    pub(crate) fn unpad(&self, sent: &[u8]) -> String {
        let sent = String::from_utf8_lossy(sent);
        let value = sent.split(' ').next().unwrap_or_default();
        if self.pads_values && self.pad(value) == sent {
            value.to_string()
        } else {
            sent.into_owned()
        }
    }
}
