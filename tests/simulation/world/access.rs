//! The credentials of the clients in a simulation, and the padding of their values.

use std::sync::Arc;

use rand::SeedableRng;
use rand::rngs::StdRng;
use shoal::security::{Keyring, Secret};

/// Length of the values where the nodes have little memory.
const PADDED_BYTES: std::ops::Range<usize> = 20_000..60_000;

/// The clients' credentials: `/internal` requires a proof if there is a keyring.
#[derive(Clone)]
pub(crate) struct Access {
    pub(crate) keyring: Option<Arc<Keyring>>,
    /// Whether values are padded, see [`Access::pad`].
    pub(crate) pads: bool,
}

impl Access {
    /// The credentials of one simulation.
    pub(crate) fn new(seed: u64, is_sealed: bool) -> Access {
        let keyring = is_sealed.then(|| {
            let secret = Secret::generate(&mut StdRng::seed_from_u64(seed));
            Arc::new(Keyring::parse(&secret.to_text()).expect("it is a secret"))
        });
        Access { keyring, pads: false }
    }

    /// The value as it is sent. Padding makes it so long that few values fit a small memory, and gives each value another length.
    pub(crate) fn pad(&self, value: &str) -> String {
        if !self.pads {
            return value.to_string();
        }
        let number = value.bytes().fold(7_usize, |sum, byte| sum.wrapping_mul(31).wrapping_add(byte.into()));
        let bytes = PADDED_BYTES.start + number % PADDED_BYTES.len();
        value.to_string() + &" ".repeat(bytes - value.len())
    }

    /// Removes the padding. A value without the right padding stays as it is.
    pub(crate) fn unpad(&self, sent: &[u8]) -> String {
        let sent = String::from_utf8_lossy(sent);
        let value = sent.split(' ').next().unwrap_or_default();
        if self.pads && self.pad(value) == sent { value.to_string() } else { sent.into_owned() }
    }
}
