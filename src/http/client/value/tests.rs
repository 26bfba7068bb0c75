use std::time::Duration;

use http_body_util::Full;
use hyper::header::HeaderValue;

use super::*;
use crate::http::shared::request::{format, key};

fn headers(pairs: &[(hyper::header::HeaderName, &str)]) -> HeaderMap {
    pairs
        .iter()
        .map(|(name, value)| (name.clone(), HeaderValue::from_str(value).unwrap()))
        .collect()
}

async fn put(
    content_type: Option<&str>,
    query: Option<&str>,
    body: &str,
) -> Result<NewValue, String> {
    let headers = content_type
        .map(|text| headers(&[(CONTENT_TYPE, text)]))
        .unwrap_or_default();
    let body = Full::new(Bytes::from(body.to_string()));
    let bodies = BodyLimiter::for_test(1 << 20, 1 << 20);
    let key = Key::parse("key").unwrap();
    let format = format(&headers).map_err(|error| error.message)?;
    new_value(&key, format, &headers, query, body, 10, &bodies)
        .await
        .map_err(|error| error.message)
}

#[test]
fn key_is_percent_decoded_from_the_path() {
    for (path, decoded) in [
        ("a", "a"),
        ("a/b", "a/b"),
        ("a%2Fb%20c", "a/b c"),
        ("%F0%9F%90%9F", "🐟"),
        ("+", "+"),
        ("%FF", "\\xff"),
    ] {
        assert_eq!(key(path).unwrap().to_string(), decoded);
    }
    for bad in ["", &"k".repeat(16_385)] {
        assert_eq!(key(bad).unwrap_err().code, "invalid_request");
    }
}

#[tokio::test]
async fn content_type_selects_json_or_raw_body() {
    let json = put(
        Some("application/json; charset=utf-8"),
        None,
        r#"{"value":"v","ttl":1.5}"#,
    )
    .await
    .unwrap();
    assert_eq!(
        (&json.value[..], json.content_type, json.ttl),
        (&b"v"[..], None, Some(Duration::from_millis(1500)))
    );

    let raw = put(Some("text/html"), Some("ttl=60"), "<p>").await.unwrap();
    assert_eq!(
        (raw.content_type.as_ref().map(ContentType::as_str), raw.ttl),
        (Some("text/html"), Some(Duration::from_secs(60)))
    );
    assert_eq!(
        put(None, None, "").await.unwrap().content_type,
        Some(ContentType::octets())
    );

    for text in [
        "t".repeat(257),
        format!("application/json;{}", " ".repeat(256)),
    ] {
        let long = put(Some(&text), None, r#"{"value":"v"}"#)
            .await
            .unwrap_err();
        assert!(
            long.ends_with(&format!("too long: {} bytes (limit 256)", text.len())),
            "{long}"
        );
    }

    let form = put(Some("application/x-www-form-urlencoded"), None, "v")
        .await
        .unwrap_err();
    assert!(form.contains("Content-Type: application/json"), "{form}");
}

#[tokio::test]
async fn invalid_body_error_states_what_was_expected() {
    let json = Some("application/json");
    for (body, error) in [
        ("{", "invalid JSON body (expected "),
        ("{}", "missing \"value\": expected a string"),
        (r#"{"value":1}"#, "invalid JSON body (expected "),
        (
            r#"{"value":"v","ttl":0}"#,
            "invalid ttl 0: must be a number of seconds greater than 0",
        ),
        (r#"{"value":"v","ttl":-1}"#, "invalid ttl -1: "),
        (r#"{"value":"v","ttl":"1"}"#, "invalid ttl \"1\": "),
        (r#"{"value":"v","ttl":1e300}"#, "invalid ttl 1e+300: "),
        (
            r#"{"value":"v","ttl":1000000000.0000001}"#,
            "invalid ttl 1000000000.0000001: ",
        ),
        (
            r#"{"value":"?","encoding":"base64"}"#,
            "\"value\" is not valid base64: ",
        ),
        (
            r#"{"value":"v","encoding":"hex"}"#,
            "invalid value \"hex\" for \"encoding\": only \"base64\" is supported",
        ),
        (
            r#"{"value":"12345678901"}"#,
            "payload too large: 11 bytes, limit is 10",
        ),
    ] {
        let actual = put(json, None, body).await.unwrap_err();
        assert!(actual.starts_with(error), "{body}: {actual}");
    }

    for query in ["ttl=NaN", "ttl=0", "ttl=inf", "ttl=", "tll=1", "ttl"] {
        assert!(put(None, Some(query), "v").await.is_err(), "{query}");
    }
    assert_eq!(
        put(None, None, "12345678901").await.unwrap_err(),
        "payload too large: 11 bytes, limit is 10"
    );
}
