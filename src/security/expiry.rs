//! Extracts the expiry time of an X.509 certificate.
//!
//! rustls checks the expiry but does not expose it, so this module reads the `notAfter` field
//! directly, relying on the fixed field order (RFC 5280, section 4.1). It does not validate the
//! certificate.

use jiff::Timestamp;
use shoal_types::UnixMs;

/// DER tags (X.690).
const VERSION: u8 = 0xa0;
const UTC_TIME: u8 = 0x17;

/// Returns the expiry time of a DER-encoded certificate, or `None` if it is malformed.
pub(super) fn parse(certificate: &[u8]) -> Option<UnixMs> {
    let (_, certificate, _) = element(certificate)?;
    let (_, mut fields, _) = element(certificate)?;
    if fields.first() == Some(&VERSION) {
        fields = element(fields)?.2;
    }

    // Skip the serial number, signature algorithm and issuer.
    for _ in 0..3 {
        fields = element(fields)?.2;
    }
    let (_, validity, _) = element(fields)?;
    let (_, _, not_after) = element(validity)?;
    let (tag, text, _) = element(not_after)?;

    let text = std::str::from_utf8(text).ok()?;
    let century = match tag {
        // Two-digit years cover 1950 to 2049.
        UTC_TIME if text < "5" => "20",
        UTC_TIME => "19",
        _ => "",
    };

    let text = format!("{century}{text}");
    let (date, time) = text.strip_suffix('Z')?.split_at_checked(8)?;
    let time = format!("{date}T{time}Z").parse::<Timestamp>().ok()?;
    u64::try_from(time.as_millisecond()).ok().map(UnixMs)
}

/// Parses the first DER element. Returns its tag, its contents and the remaining input.
fn element(der: &[u8]) -> Option<(u8, &[u8], &[u8])> {
    let (&[tag, first], rest) = der.split_first_chunk::<2>()?;
    let (length, rest) = match usize::from(first) {
        short @ 0..0x80 => (short, rest),
        // Long form: the low bits give the number of length bytes that follow.
        long => {
            let (digits, rest) = rest
                .split_at_checked(long - 0x80)
                .filter(|(digits, _)| digits.len() <= 4)?;
            (
                digits
                    .iter()
                    .fold(0, |length, digit| length << 8 | usize::from(*digit)),
                rest,
            )
        }
    };
    let (contents, rest) = rest.split_at_checked(length)?;
    Some((tag, contents, rest))
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, KeyPair, date_time_ymd};

    use super::*;

    #[test]
    fn expiry_is_parsed_in_both_date_formats() {
        let key = KeyPair::generate().unwrap();
        // Dates from 2050 onward are encoded with a four-digit year.
        for (year, date) in [
            (2031, "2031-02-03T00:00:00Z"),
            (2051, "2051-02-03T00:00:00Z"),
        ] {
            let mut params = CertificateParams::new(["node".to_string()]).unwrap();
            params.not_after = date_time_ymd(year, 2, 3);
            let certificate = params.self_signed(&key).unwrap();
            let expected = date.parse::<Timestamp>().unwrap().as_millisecond() as u64;
            assert_eq!(parse(certificate.der()), Some(UnixMs(expected)), "{date}");
            for end in [0, 1, 5, 20, 60] {
                assert_eq!(parse(&certificate.der()[..end]), None);
            }
        }
    }
}
