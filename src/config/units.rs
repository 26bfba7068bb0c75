//! Parsers for sizes, durations, counts and addresses in the configuration.
//!
//! Flags, environment variables and files use the same syntax. Invariant: a parsed value is between
//! the minimum and maximum that its type parameters specify.

use std::fmt;
use std::net::{SocketAddr, ToSocketAddrs};
use std::str::FromStr;
use std::time::Duration;

use bytesize::{ByteSize, ParseOptions};
use hyper::Uri;
use jiff::SignedDuration;
use rustls::pki_types::ServerName;
use serde::Deserialize;
use tokio_rustls::rustls;

use super::{ConfigError, invalid_flag};
use crate::types::host_port;

use crate::types::{Zone, ZoneError, splitmix};

/// An invalid value. The message describes the accepted values.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ValueError(pub(super) String);

/// A number of bytes from `MIN` to `MAX`, for example `512MiB`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct Size<const MIN: usize, const MAX: usize>(usize);

/// A duration of `MIN_MS` to `MAX_MS` milliseconds, for example `500ms`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct Span<const MIN_MS: u64, const MAX_MS: u64>(Duration);

/// An integer from `MIN` to `MAX`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct Count<const MIN: usize, const MAX: usize>(usize);

/// A `host:port` address. The host may be an unresolved name.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct HostPort(String);

/// A host name without scheme or port.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct HostName(String);

/// The name of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct ClusterName(String);

/// A comma-separated list. Items are trimmed and empty items are skipped, so a trailing comma is
/// allowed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct List<T>(pub(crate) Vec<T>);

impl<const MIN: usize, const MAX: usize> Size<MIN, MAX> {
    pub(super) fn from_bytes(bytes: usize) -> Self {
        Size(bytes)
    }

    /// Returns the size in bytes.
    #[must_use]
    pub fn bytes(self) -> usize {
        self.0
    }
}

impl<const MIN: usize, const MAX: usize> FromStr for Size<MIN, MAX> {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        // `1G` is decimal in Redis and Kubernetes, but binary in Docker and systemd.
        let parsed = ParseOptions::default()
            .reject_short_units()
            .parse(text.trim());
        let bytes = parsed.ok().filter(|size| *size < ByteSize::MAX);
        let bytes = bytes.and_then(|size| usize::try_from(size.as_u64()).ok());

        let accepted = "must be a size in bytes, with an optional unit: KiB, MiB, GiB, TiB (or Ki, Mi, Gi, Ti), KB, MB, GB or TB";
        match bytes {
            Some(bytes) if (MIN..=MAX).contains(&bytes) => Ok(Size(bytes)),
            Some(_) if MAX == usize::MAX => Err(ValueError(format!(
                "must be at least {}",
                Size::<0, MAX>(MIN)
            ))),
            Some(_) => {
                let [min, max] = [MIN, MAX].map(Size::<0, { usize::MAX }>);
                Err(ValueError(format!("must be from {min} to {max}")))
            }
            None => Err(ValueError(accepted.into())),
        }
    }
}

impl<const MIN: usize, const MAX: usize> fmt::Display for Size<MIN, MAX> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let units = [
            (1 << 40, "TiB"),
            (1 << 30, "GiB"),
            (1 << 20, "MiB"),
            (1 << 10, "KiB"),
        ];
        let (factor, unit) = units
            .into_iter()
            .find(|(factor, _)| self.0 >= *factor && self.0.is_multiple_of(*factor))
            .unwrap_or((1, "B"));
        write!(out, "{}{unit}", self.0 / factor)
    }
}

impl<const MIN_MS: u64, const MAX_MS: u64> Span<MIN_MS, MAX_MS> {
    /// Returns the value as a `Duration`.
    #[must_use]
    pub fn duration(self) -> Duration {
        self.0
    }
}

impl<const MIN_MS: u64, const MAX_MS: u64> FromStr for Span<MIN_MS, MAX_MS> {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        let duration = match text.trim() {
            "0" => Some(SignedDuration::ZERO),
            text => text.to_ascii_lowercase().parse().ok(),
        };
        let duration = duration.and_then(|duration| Duration::try_from(duration).ok());
        let range = Duration::from_millis(MIN_MS)..=Duration::from_millis(MAX_MS);

        match duration.filter(|duration| range.contains(duration)) {
            Some(duration) => Ok(Span(duration)),
            None => {
                let [shortest, longest] = [MIN_MS, MAX_MS].map(format_duration);
                let reason = format!(
                    "must be a number with a unit (ms, s, m or h), from {shortest} to {longest}"
                );
                Err(ValueError(reason))
            }
        }
    }
}

/// Formats a number of milliseconds in the duration syntax of the flags, for example `500ms`.
fn format_duration(ms: u64) -> String {
    match ms {
        0 => "0s".into(),
        _ if ms.is_multiple_of(3_600_000) => format!("{}h", ms / 3_600_000),
        _ if ms.is_multiple_of(1000) => format!("{}s", ms / 1000),
        _ => format!("{ms}ms"),
    }
}

impl<const MIN: usize, const MAX: usize> Count<MIN, MAX> {
    /// Returns the value as a `usize`.
    #[must_use]
    pub fn get(self) -> usize {
        self.0
    }
}

impl<const MIN: usize, const MAX: usize> FromStr for Count<MIN, MAX> {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        let number = text
            .trim()
            .parse()
            .ok()
            .filter(|number| (MIN..=MAX).contains(number));
        number
            .map(Count)
            .ok_or_else(|| ValueError(format!("must be an integer from {MIN} to {MAX}")))
    }
}

impl HostPort {
    pub(super) fn from_address(address: SocketAddr) -> HostPort {
        HostPort(address.to_string())
    }

    /// Returns the address as `host:port`.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the host part. An IPv6 address keeps its brackets.
    #[must_use]
    pub fn host(&self) -> &str {
        self.0.rsplit_once(':').map_or(&self.0, |(host, _)| host)
    }

    /// Resolves the host to one or more socket addresses.
    pub(super) fn resolve(&self, flag: &'static str) -> Result<Vec<SocketAddr>, ConfigError> {
        let resolved = self
            .0
            .to_socket_addrs()
            .map_err(|error| invalid_flag(flag, &self.0, format!("cannot be resolved: {error}")))?;
        let all: Vec<_> = resolved.collect();
        if all.is_empty() {
            Err(invalid_flag(flag, &self.0, "resolves to no addresses"))
        } else {
            Ok(all)
        }
    }
}

impl FromStr for HostPort {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<HostPort, ValueError> {
        let accepted = "must be host:port, for example 127.0.0.1:8001 or [::1]:8001";
        host_port(text)
            .map(HostPort)
            .ok_or_else(|| ValueError(accepted.into()))
    }
}

impl HostName {
    /// Returns the host name as a string slice.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for HostName {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<HostName, ValueError> {
        let is_valid = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
        if !text.is_empty() && text.trim_suffix('.').len() <= 253 && text.chars().all(is_valid) {
            return Ok(HostName(text.into()));
        }
        Err(ValueError(
            "must be a host name without scheme or port, for example cache.example".into(),
        ))
    }
}

impl ClusterName {
    /// Returns the cluster name as a string slice.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for ClusterName {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<ClusterName, ValueError> {
        if (1..=64).contains(&text.len()) && text.chars().all(|c| c.is_ascii_graphic()) {
            return Ok(ClusterName(text.into()));
        }
        Err(ValueError(
            "must be 1-64 printable ASCII characters without spaces".into(),
        ))
    }
}

/// Parses `--zone`. Kubernetes can only concatenate variables, so a fallback is written as a list.
/// Its machine names have up to 253 bytes, so a hash replaces the end of a long name.
pub(super) fn zone(text: &str) -> Result<Zone, ZoneError> {
    let name = text
        .split(',')
        .find(|name| !name.is_empty())
        .unwrap_or(text);
    if name.len() <= Zone::BYTES_MAX {
        return name.parse();
    }
    let hash = format!("-{:016x}", splitmix::hash(0, name.as_bytes()));
    format!("{name:.width$}{hash}", width = Zone::BYTES_MAX - hash.len()).parse()
}

impl<T: FromStr<Err = ValueError>> FromStr for List<T> {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<List<T>, ValueError> {
        let parse = |item: &str| {
            item.parse().map_err(|error| {
                if item == text {
                    error
                } else {
                    ValueError(format!("{item:?} {error}"))
                }
            })
        };
        text.split(',')
            .map(str::trim)
            .filter(|item| !item.is_empty())
            .map(parse)
            .collect::<Result<_, _>>()
            .map(List)
    }
}

/// Parses the value of `--tls-server-name`.
pub(crate) fn server_name(text: &str) -> Result<ServerName<'static>, ValueError> {
    let name = ServerName::try_from(text.to_string());
    name.map_err(|_| ValueError("must be a host name or an IP address".into()))
}

/// Parses the address of an OpenTelemetry collector.
pub(super) fn collector(text: &str) -> Result<Uri, ValueError> {
    let uri = text
        .parse::<Uri>()
        .ok()
        .filter(|uri| uri.scheme_str() == Some("http") && uri.query().is_none());
    uri.ok_or_else(|| {
        ValueError(
            "must be the URL of a collector that accepts OTLP over plain HTTP, for example http://127.0.0.1:4318"
                .into(),
        )
    })
}

/// Implements `TryFrom<String>` for each type, so that the configuration file accepts the same
/// syntax as the flags.
macro_rules! from_string {
    ($($type:ty: [$($bound:tt)*],)*) => {
        $(impl<$($bound)*> TryFrom<String> for $type {
            type Error = ValueError;

            fn try_from(text: String) -> Result<Self, ValueError> {
                text.parse()
            }
        })*
    };
}

from_string! {
    Size<MIN, MAX>: [const MIN: usize, const MAX: usize],
    Span<MIN_MS, MAX_MS>: [const MIN_MS: u64, const MAX_MS: u64],
    Count<MIN, MAX>: [const MIN: usize, const MAX: usize],
    HostPort: [],
    HostName: [],
    ClusterName: [],
}

#[cfg(test)]
mod tests;
