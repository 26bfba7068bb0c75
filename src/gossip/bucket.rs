//! Per-source rate limit for gossip datagrams, applied before they are decrypted or parsed.
//!
//! Each source has a token bucket. A source is an IPv4 address or an IPv6 /64 prefix. The number of
//! buckets is limited, but cluster members are exempt: each member address always gets a dedicated
//! bucket.
//!
//! Invariant: rejecting a datagram costs only a few lookups.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use shoal_runtime::limit_key;
use tokio::time::Instant;

/// Maximum number of datagrams per second from one source.
///
/// The limit is far above normal traffic, even if many members share one IP address. A high limit
/// makes it hard for an attacker to exhaust a member's quota by spoofing its address. Decrypting at
/// this rate takes only about 1% of a CPU core.
const RATE_PER_S: f64 = 5000.0;
const BURST: f64 = 10_000.0;
/// Maximum number of sources with a dedicated bucket. Beyond this limit, new sources that are not
/// members share one bucket.
const SOURCES_MAX: usize = 4096;
/// A bucket that is idle for this long has refilled completely, so it can be dropped.
const IDLE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(super) struct Buckets {
    sources: BTreeMap<IpAddr, Bucket>,
    overflow: Bucket,
    swept_at: Instant,
}

#[derive(Debug)]
struct Bucket {
    tokens: f64,
    filled_at: Instant,
}

impl Buckets {
    pub(super) fn new(now: Instant) -> Buckets {
        Buckets {
            sources: BTreeMap::new(),
            overflow: Bucket::full(now),
            swept_at: now,
        }
    }

    /// Returns `true` if a datagram from `source` is within the rate limit. `is_member` is slow, so
    /// it is called only when needed.
    pub(super) fn admit(
        &mut self,
        source: IpAddr,
        is_member: impl Fn(IpAddr) -> bool,
        now: Instant,
    ) -> bool {
        let (source, group) = (source.to_canonical(), limit_key(source));
        // IPv6 addresses in the same /64 prefix normally share a bucket, but a member's address
        // gets its own.
        let group = if group != source && is_member(source) {
            source
        } else {
            group
        };

        if now.duration_since(self.swept_at) > IDLE_TIMEOUT {
            self.swept_at = now;
            self.sources
                .retain(|_, bucket| now.duration_since(bucket.filled_at) <= IDLE_TIMEOUT);
        }

        let has_capacity = self.sources.len() < SOURCES_MAX;
        match self.sources.get_mut(&group) {
            Some(bucket) => bucket.take(now),
            None if has_capacity || is_member(source) => self
                .sources
                .entry(group)
                .or_insert(Bucket::full(now))
                .take(now),
            None => self.overflow.take(now),
        }
    }
}

impl Bucket {
    fn full(now: Instant) -> Bucket {
        Bucket {
            tokens: BURST,
            filled_at: now,
        }
    }

    fn take(&mut self, now: Instant) -> bool {
        let elapsed = now.duration_since(self.filled_at).as_secs_f64();
        self.tokens = (self.tokens + elapsed * RATE_PER_S).min(BURST);
        self.filled_at = now;
        let has_token = self.tokens >= 1.0;
        if has_token {
            self.tokens -= 1.0;
        }
        has_token
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn source(number: u32) -> IpAddr {
        std::net::Ipv4Addr::from(number).into()
    }

    fn admitted(buckets: &mut Buckets, number: u32, datagrams: usize, now: Instant) -> usize {
        (0..datagrams)
            .filter(|_| buckets.admit(source(number), |_| false, now))
            .count()
    }

    #[test]
    fn flood_from_one_source_does_not_affect_others() {
        let start = Instant::now();
        let mut buckets = Buckets::new(start);
        assert_eq!(admitted(&mut buckets, 1, 50_000, start), 10_000);
        assert_eq!(admitted(&mut buckets, 2, 100, start), 100);
        let later = start + Duration::from_millis(100);
        assert_eq!(admitted(&mut buckets, 1, 50_000, later), 500);
    }

    #[test]
    fn member_does_not_share_bucket_with_its_prefix() {
        let start = Instant::now();
        let mut buckets = Buckets::new(start);
        let [member, first, second] =
            ["2001:db8::1", "2001:db8::2", "2001:db8::3"].map(|text| text.parse().unwrap());
        let mut admitted = |source, count: usize| {
            (0..count)
                .filter(|_| buckets.admit(source, |at| at == member, start))
                .count()
        };
        assert_eq!(
            [admitted(first, 9_000), admitted(second, 9_000)],
            [9_000, 1_000]
        );
        assert_eq!(admitted(member, 100), 100);
    }

    #[test]
    fn excess_sources_share_the_overflow_bucket() {
        let start = Instant::now();
        let mut buckets = Buckets::new(start);
        let admitted_at = |buckets: &mut Buckets, now| {
            (0..100_000)
                .filter(|&n| buckets.admit(source(n), |_| false, now))
                .count()
        };
        assert_eq!(admitted_at(&mut buckets, start), SOURCES_MAX + 10_000);
        assert_eq!(buckets.sources.len(), SOURCES_MAX);
        assert_eq!(admitted(&mut buckets, 1 << 20, 1, start), 0);
        assert!(
            buckets.admit(source(1 << 20), |address| address == source(1 << 20), start),
            "a member should get a dedicated bucket"
        );
        let later = start + Duration::from_secs(3);
        assert!(buckets.admit(source(7), |_| false, later));
        assert_eq!(buckets.sources.len(), 1, "idle buckets should be dropped");
    }
}
