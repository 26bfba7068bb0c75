//! Fuzz target for the configuration parsers; see [`crate::fuzzing`].

use super::units::{Count, HostPort, List, Size, Span};
use crate::security::{ApiKeys, Grant, Keyring, Right};

/// Parses the bytes as flag values, as a secret file and as an API key file.
pub(crate) fn config(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    for line in text.lines() {
        if let Ok(size) = line.parse::<Size<0, { usize::MAX }>>() {
            assert_eq!(
                size.to_string().parse(),
                Ok(size),
                "formatting and parsing a size should return the same size"
            );
        }
        let _ = line.parse::<List<HostPort>>();
        let _ = line.parse::<Span<0, { u64::MAX }>>();
        if let Ok(number) = line.parse::<Count<5, 500>>() {
            assert!((5..=500).contains(&number.get()));
        }
    }

    if let Ok(keyring) = Keyring::parse(&text) {
        assert!(keyring.ids().count() > 0);
    }
    if let Ok(keys) = ApiKeys::parse(&text) {
        for line in text.lines() {
            assert!(
                keys.grant(line).is_none(),
                "the API keys file stores only hashes, so none of its lines should be accepted as an API key"
            );
        }
    }
}

/// Returns valid inputs to seed the fuzzer.
pub(crate) fn corpus() -> Vec<Vec<u8>> {
    use rand::SeedableRng;
    let mut random = rand::rngs::StdRng::seed_from_u64(3);
    let secret = crate::security::Secret::generate(&mut random).to_text();
    let (_, grant) = Grant::issue(
        "web",
        &[Right::Read, Right::Write],
        &["page/".into()],
        &mut random,
    )
    .expect("client name should be valid");
    let values =
        "256MiB\n18446744073709551615GiB\n500ms\n1h\n[::1]:8001\n127.0.0.1:8001\nhost:99999\n7\n";
    vec![
        values.into(),
        secret.into_bytes(),
        format!("# clients\n{grant}\n").into_bytes(),
    ]
}
