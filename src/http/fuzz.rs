//! Fuzz targets for HTTP request parsing; see [`crate::fuzzing`].

use std::sync::LazyLock;

use hyper::header::{
    ACCEPT, ACCEPT_ENCODING, CONTENT_ENCODING, CONTENT_TYPE, EXPECT, HOST, HeaderName, HeaderValue,
    IF_MATCH, IF_NONE_MATCH, TRANSFER_ENCODING,
};
use hyper::{HeaderMap, Request};

use super::client::condition::ReadConditions;
use super::client::{batch, condition, ttl};
use super::headers;
use super::shared::{negotiation, request};
use crate::edge::Principal;
use crate::security::{Keyring, ReplayGuard, Secret, SignedRequest};
use crate::types::{Key, NodeId, UnixMs, Version};

const VALUE_BYTES_MAX: usize = 1 << 16;
const HEADERS: [HeaderName; 9] = [
    ACCEPT,
    CONTENT_TYPE,
    IF_MATCH,
    IF_NONE_MATCH,
    HOST,
    TRANSFER_ENCODING,
    EXPECT,
    CONTENT_ENCODING,
    ACCEPT_ENCODING,
];
static NODE: LazyLock<NodeId> =
    LazyLock::new(|| NodeId::parse("fuzz").expect("node ID should be valid"));
static CALL: LazyLock<SignedRequest<'static>> = LazyLock::new(|| SignedRequest {
    cluster: "fuzz",
    node: &NODE,
    method: "GET",
    target: "/internal/cache/a",
});

/// Fuzzes the batch body parser.
pub(crate) fn batch(bytes: &[u8]) {
    // Check that every operation in the batch either parses or produces a 4xx error with a message.
    let Ok((operations, count)) = batch::parse_body(bytes, VALUE_BYTES_MAX, &Principal::Trusted)
    else {
        return;
    };
    assert!(operations.len() <= count);
    for operation in operations {
        match operation {
            Ok(operation) => assert!(!operation.key().as_bytes().is_empty()),
            Err(batch::Invalid { error, .. }) => {
                assert!(error.status.is_client_error() && !error.message.is_empty());
            }
        }
    }
}

/// Fuzzes key and header parsing. The first input line is the path, and each following line is a
/// header value.
pub(crate) fn request(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    let mut lines = text.split('\n');
    if let Some(Ok(key)) = lines.next().map(request::key) {
        assert!((1..=Key::BYTES_MAX).contains(&key.as_bytes().len()));
        assert!(key.slot().index() < 16384);
    }

    let mut headers = HeaderMap::new();
    for (name, line) in HEADERS.into_iter().cycle().zip(lines) {
        // Skip lines that are not valid header values, since the HTTP parser would reject them.
        if let Ok(value) = HeaderValue::from_str(line) {
            headers.insert(name, value);
        }
        negotiation::choose(Some(line), Some("image/png"));
        negotiation::excludes_identity(line);
        let _ = NodeId::parse(line);
        let _ = request::target_key("", Some(line));
        let _ = ttl::in_query(Some(line));

        let keyring = Keyring::parse(&secret()).expect("secret should be valid");
        CALL.verify(
            &keyring,
            Some(line),
            &mut ReplayGuard::default(),
            UnixMs(1_000_000),
        )
        .expect_err("fuzz input should not be a valid signature");
    }

    let _ = request::format(&headers);
    let _ = request::check_is_json(&headers);
    let mut http_request = Request::new(());
    *http_request.headers_mut() = headers.clone();
    // Every rejection must have a message.
    if let Err(error) = headers::check(&http_request) {
        assert!(!error.message.is_empty());
    }

    let _ = condition::for_put(&headers);
    let _ = condition::for_delete(&headers);
    if let Ok(Some(conditions)) = ReadConditions::from_headers(&headers) {
        conditions.evaluate(Version::new(1, 1));
    }
}

fn secret() -> String {
    use rand::SeedableRng;
    Secret::generate(&mut rand::rngs::StdRng::seed_from_u64(2)).to_text()
}

/// Returns the seed corpus for the `batch` and `request` fuzz targets.
pub(crate) fn corpus() -> Vec<Vec<u8>> {
    let keyring = Keyring::parse(&secret()).expect("secret should be valid");
    // The timestamp is from 1970, so the signature parses but is rejected as expired.
    let signature = CALL.sign(&keyring, b"", UnixMs(1), 1);
    [
        r#"{"operations":[{"op":"put","key":"a","value":"v","ttl":60},{"op":"get","key":"a"}]}"#.to_string(),
        r#"{"operations":[{"op":"delete","key":"a","if_match":"\"1-2\""},{"op":"put","key":"b","value":"dg==","encoding":"base64","if_none_match":"*"}]}"#.into(),
        format!(r#"{{"operations":{}}}"#, "[".repeat(200)),
        r#"{"operations":[{"op":"get","key":"\u0000\ud83d\ude00"}]}"#.into(),
        "photos%2F1%202.png\ntext/html;q=0.8, image/png\napplication/json; charset=utf-8\n\"1-2\", W/\"3\"\n*".into(),
        "a\n*/*;q=0.0\nApplication/JSON; Charset=\"UTF-8\"\n*\n*\n[::1]:8001\ngzip, chunked\n100-continue\ngzip\nidentity;q=0".into(),
        format!("%00%ff%\n*/*\n\n\"\n{signature}\nttl=60\nttl=NaN\nttl=1e400"),
    ]
    .map(String::into_bytes)
    .to_vec()
}
