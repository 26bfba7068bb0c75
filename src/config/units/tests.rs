use super::*;

#[test]
fn sizes_have_units_and_bounds() {
    type Any = Size<0, { usize::MAX }>;
    for (text, bytes) in [
        ("7", Some(7)),
        ("4096B", Some(4096)),
        ("512Mi", Some(512 << 20)),
        ("1 TiB", Some(1 << 40)),
        ("500MB", Some(500_000_000)),
        ("1.5GiB", Some(3 << 29)),
        ("1gib", Some(1 << 30)),
        ("2gb", Some(2_000_000_000)),
        ("1,5GiB", None),
        ("10K", None),
        ("-1", None),
        ("18446744073709551615GiB", None),
    ] {
        assert_eq!(text.parse::<Any>().ok().map(Any::bytes), bytes, "{text}");
    }

    for (size, text) in [
        (0, "0B"),
        (1500, "1500B"),
        (1 << 30, "1GiB"),
        (1025 << 10, "1025KiB"),
    ] {
        assert_eq!(Size::<0, { usize::MAX }>(size).to_string(), text);
    }

    let error = |result: Result<Size<1, { 1 << 30 }>, ValueError>| result.unwrap_err().to_string();
    assert_eq!(error("2GiB".parse()), "must be from 1B to 1GiB");
    assert_eq!(
        "9".parse::<Size<10, { usize::MAX }>>()
            .unwrap_err()
            .to_string(),
        "must be at least 10B"
    );
}

#[test]
fn durations_need_a_unit_unless_they_are_zero() {
    type Any = Span<0, 3_600_000>;
    for (text, ms) in [
        ("500ms", Some(500)),
        ("10 s", Some(10_000)),
        ("1m30s", Some(90_000)),
        ("1.5s", Some(1500)),
        ("5M", Some(300_000)),
        ("0", Some(0)),
        ("3", None),
        ("-1s", None),
        ("1d", None),
    ] {
        let parsed = text.parse::<Any>().ok().map(Any::duration);
        assert_eq!(parsed, ms.map(Duration::from_millis), "{text}");
    }
}

#[test]
fn duration_error_shows_bounds_in_flag_syntax() {
    let error = "1ms"
        .parse::<Span<1500, 7_200_000>>()
        .unwrap_err()
        .to_string();
    assert!(error.ends_with("from 1500ms to 2h"), "{error}");
    let error = "2h".parse::<Span<0, 60_000>>().unwrap_err().to_string();
    assert!(error.ends_with("from 0s to 60s"), "{error}");
}

#[test]
fn list_error_names_the_invalid_item() {
    let list = |text: &str| text.parse::<List<HostPort>>().map(|list| list.0.len());
    assert_eq!(
        (list("a:1, b:2"), list("a:1,"), list("")),
        (Ok(2), Ok(1), Ok(0))
    );
    assert!(
        list("a:1,b")
            .unwrap_err()
            .to_string()
            .starts_with("\"b\" must be host:port")
    );
    assert!(
        list("b")
            .unwrap_err()
            .to_string()
            .starts_with("must be host:port")
    );
}

#[test]
fn file_values_use_flag_syntax() {
    let size: Size<1, 100> = serde_json::from_str("\"64B\"").unwrap();
    assert_eq!(size.bytes(), 64);
    let span = serde_json::from_str::<Span<0, 1000>>("\"2s\"").unwrap_err();
    assert!(
        span.to_string()
            .starts_with("must be a number with a unit (ms, s, m or h)"),
        "{span}"
    );
}
