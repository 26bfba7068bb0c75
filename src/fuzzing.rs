//! Fuzz targets for the parsers of untrusted input. They are run by cargo-fuzz (`tests/fuzz`, with
//! the `fuzzing` feature) and by the seeded test below.
//!
//! Invariant: a target returns without panicking for any input. Each target may also assert other
//! properties.

/// One fuzz target.
#[derive(Clone, Copy)]
pub struct Target {
    /// The name of the target's binary in `tests/fuzz`.
    pub name: &'static str,
    /// Runs the target on one input.
    pub run: fn(&[u8]),
    /// Returns valid inputs to seed the fuzzer.
    pub corpus: fn() -> Vec<Vec<u8>>,
}

/// All fuzz targets.
pub const TARGETS: [Target; 7] = [
    Target {
        name: "gossip",
        run: crate::gossip::fuzz::gossip,
        corpus: crate::gossip::fuzz::corpus,
    },
    Target {
        name: "link",
        run: link,
        corpus: link_corpus,
    },
    Target {
        name: "batch",
        run: crate::http::fuzz::batch,
        corpus: crate::http::fuzz::corpus,
    },
    Target {
        name: "request",
        run: crate::http::fuzz::request,
        corpus: crate::http::fuzz::corpus,
    },
    Target {
        name: "resp",
        run: crate::resp::fuzz::resp,
        corpus: crate::resp::fuzz::corpus,
    },
    Target {
        name: "config",
        run: crate::config::fuzz::config,
        corpus: crate::config::fuzz::corpus,
    },
    Target {
        name: "file",
        run: crate::node::restart::fuzz::file,
        corpus: crate::node::restart::fuzz::corpus,
    },
];

/// Fuzzes the node-to-node RPC frames and the messages that they carry.
fn link(bytes: &[u8]) {
    crate::link::fuzz::link(bytes);
    crate::node::fuzz::messages(bytes);
}

fn link_corpus() -> Vec<Vec<u8>> {
    [crate::link::fuzz::corpus(), crate::node::fuzz::corpus()].concat()
}

/// Runs the target called `name`.
///
/// # Panics
/// Panics if there is no such target, or if one of its assertions fails.
pub fn run(name: &str, bytes: &[u8]) {
    let target = TARGETS
        .iter()
        .find(|target| target.name == name)
        .expect("fuzz target should exist");
    (target.run)(bytes);
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{Rng, RngExt, SeedableRng};

    use super::*;

    /// Number of mutated inputs per target.
    const INPUTS: u64 = 20_000;

    fn mutate(corpus: &[Vec<u8>], random: &mut StdRng) -> Vec<u8> {
        let mut bytes = corpus[random.random_range(0..corpus.len())].clone();
        for _ in 0..random.random_range(0..8) {
            let at = random.random_range(0..=bytes.len());
            match random.random_range(0..6) {
                0 if at < bytes.len() => bytes[at] ^= 1 << random.random_range(0..8),
                1 if at < bytes.len() => {
                    bytes[at] = [0, 0xff, b'0', b'"', b'{', 0x7f][random.random_range(0..6)];
                }
                2 => bytes.truncate(at),
                3 => {
                    let mut noise = vec![0; random.random_range(0..16)];
                    random.fill_bytes(&mut noise);
                    drop(bytes.splice(at..at, noise));
                }
                4 => {
                    let other = &corpus[random.random_range(0..corpus.len())];
                    let from = random.random_range(0..=other.len());
                    drop(bytes.splice(at.., other[from..].iter().copied()));
                }
                _ => {
                    let part = bytes[at..].to_vec();
                    bytes.extend(part);
                }
            }

            bytes.truncate(1 << 14);
        }
        bytes
    }

    #[test]
    fn mutated_inputs_never_cause_a_panic() {
        for target in TARGETS {
            let corpus = (target.corpus)();
            assert!(!corpus.is_empty());
            for bytes in &corpus {
                (target.run)(bytes);
            }
            for seed in 0..INPUTS {
                let bytes = mutate(&corpus, &mut StdRng::seed_from_u64(seed));
                let outcome = std::panic::catch_unwind(|| (target.run)(&bytes));
                assert!(
                    outcome.is_ok(),
                    "{} with seed {seed}: {bytes:?}",
                    target.name
                );
            }
        }
    }
}
