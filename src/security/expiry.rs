//! Extracts the expiry time of an X.509 certificate.
//!
//! rustls checks the expiry but does not expose it.

use shoal_types::UnixMs;
use x509_cert::Certificate;
use x509_cert::der::Decode;

/// Returns the expiry time of a DER-encoded certificate, or `None` if it is malformed.
pub(super) fn parse(certificate: &[u8]) -> Option<UnixMs> {
    let certificate = Certificate::from_der(certificate).ok()?;
    let not_after = certificate.tbs_certificate().validity().not_after;
    Some(UnixMs(not_after.to_unix_duration().as_millis() as u64))
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;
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
