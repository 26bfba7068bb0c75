use std::assert_matches;

use super::*;

/// Simulates a starting node by feeding it snapshots of its seeds and peers at chosen times.
struct StartingNode {
    bootstrapper: Bootstrapper,
    started: Instant,
    round: Option<JoinRound>,
    peers: Vec<(SocketAddr, Option<Admission>)>,
    quorum: usize,
}

fn address(last: u8) -> SocketAddr {
    ([10, 0, 0, last], 8001).into()
}

const ME: u8 = 9;

impl StartingNode {
    fn new(has_seeds: bool) -> StartingNode {
        let started = Instant::now();
        let bootstrapper = Bootstrapper::new(has_seeds, Duration::from_secs(5), started);
        StartingNode {
            bootstrapper,
            started,
            round: Some(JoinRound::default()),
            peers: Vec::new(),
            quorum: 0,
        }
    }

    fn attempts(mut self, attempts: &[(u8, Option<JoinResult>)]) -> StartingNode {
        let attempts = attempts
            .iter()
            .map(|(last, result)| (address(*last), result.clone()))
            .collect();
        self.round = Some(JoinRound {
            attempts,
            unresolved: Vec::new(),
        });
        self
    }

    fn peers(&mut self, peers: &[(u8, Option<Admission>)]) {
        self.peers = peers
            .iter()
            .map(|(last, admission)| (address(*last), *admission))
            .collect();
    }

    fn at(&mut self, ms: u64) -> Verdict {
        let seen = Observation {
            me: address(ME),
            round: self.round.as_ref(),
            peers: &self.peers,
            quorum: self.quorum,
            is_restoring: false,
        };
        self.bootstrapper
            .evaluate(&seen, self.started + Duration::from_millis(ms))
    }

    #[track_caller]
    fn joins_until(&mut self, ms: u64) {
        for at in [0, ms / 2, ms - 1] {
            assert!(
                matches!(self.at(at), Verdict::Join(_)),
                "at {at} ms: {:?}",
                self.at(at)
            );
        }
    }
}

fn absent() -> Option<JoinResult> {
    Some(JoinResult::Absent("connection refused".into()))
}

fn accepted(advertised: u8) -> Option<JoinResult> {
    Some(JoinResult::Accepted(address(advertised)))
}

fn rejected() -> Option<JoinResult> {
    Some(JoinResult::Rejected("duplicate node ID".into()))
}

#[test]
fn node_without_seeds_waits_one_second_to_be_discovered() {
    let mut first = StartingNode::new(false);
    first.joins_until(1000);
    assert_eq!(first.at(1000), Verdict::Bootstrap);
    let mut self_seeded =
        StartingNode::new(true).attempts(&[(ME, None), (1, Some(JoinResult::Itself))]);
    self_seeded.joins_until(1000);
    assert_eq!(self_seeded.at(1000), Verdict::Bootstrap);
}

#[test]
fn first_node_does_not_wait_for_joining_peers() {
    let mut first = StartingNode::new(false);
    first.peers(&[(1, Some(Admission::Joining))]);
    first.joins_until(1000);
    assert_eq!(first.at(1000), Verdict::Bootstrap);
}

#[test]
fn node_bootstraps_after_five_seconds_without_a_response() {
    let mut early = StartingNode::new(true).attempts(&[(1, absent()), (2, absent())]);
    early.joins_until(5000);
    assert_eq!(early.at(5000), Verdict::Bootstrap);
    let mut unresolvable = StartingNode::new(true);
    unresolvable.round = Some(JoinRound {
        attempts: Vec::new(),
        unresolved: vec!["no such name".into()],
    });
    unresolvable.joins_until(5000);
    assert_eq!(unresolvable.at(5000), Verdict::Bootstrap);
}

#[test]
fn rejected_node_does_not_bootstrap_while_the_member_responds() {
    let mut duplicate = StartingNode::new(true).attempts(&[(1, rejected()), (2, absent())]);
    duplicate.joins_until(3_600_000);
    // Now neither seed responds, so the node starts a new cluster five seconds later.
    let mut duplicate = duplicate.attempts(&[(1, absent()), (2, absent())]);
    assert_matches!(duplicate.at(3_604_998), Verdict::Join(_));
    assert_eq!(duplicate.at(3_604_999), Verdict::Bootstrap);
}

#[test]
fn node_with_blocked_udp_stays_out_and_reports_why() {
    let blocked = Some(JoinResult::UdpBlocked("UDP does not arrive".into()));
    let mut closed = StartingNode::new(true).attempts(&[(1, blocked), (2, absent())]);
    assert!(closed.round.as_ref().unwrap().is_udp_blocked());
    closed.joins_until(3_600_000);
    assert_eq!(closed.at(0), Verdict::Join("UDP does not arrive".into()));
}

#[test]
fn isolated_result_blocks_only_nodes_without_peers() {
    let isolated = Some(JoinResult::Isolated("UDP does not arrive".into()));
    let mut at_fault =
        StartingNode::new(true).attempts(&[(1, isolated.clone()), (2, isolated.clone())]);
    at_fault.joins_until(3_600_000);
    let mut other = StartingNode::new(true).attempts(&[(1, isolated), (2, accepted(2))]);
    other.peers(&[(2, Some(Admission::Bootstrapping))]);
    other.joins_until(5000);
    assert_eq!(other.at(5000), Verdict::Bootstrap);
}

#[test]
fn node_with_admitted_or_unknown_peer_never_bootstraps() {
    for admission in [Some(Admission::Admitted), None] {
        let mut found = StartingNode::new(false);
        found.peers(&[(1, admission), (2, Some(Admission::Joining))]);
        found.joins_until(3_600_000);
    }
}

#[test]
fn accepted_node_waits_for_gossip_from_its_seed() {
    let mut silent = StartingNode::new(true).attempts(&[(1, accepted(1))]);
    let Verdict::Join(reason) = silent.at(60_000) else {
        panic!("{:?}", silent.at(60_000))
    };
    assert!(reason.contains("UDP"), "{reason}");
}

#[test]
fn mutually_seeded_nodes_bootstrap_once_all_agree() {
    let mut node = StartingNode::new(true).attempts(&[(1, accepted(1)), (2, absent()), (ME, None)]);
    node.peers(&[(1, Some(Admission::Joining))]);
    assert!(
        matches!(node.at(1100), Verdict::Join(_)),
        "the second seed is not a peer yet"
    );
    node.peers(&[(1, Some(Admission::Joining)), (2, Some(Admission::Joining))]);
    assert_eq!(node.at(1200), Verdict::AwaitPeers);
    node.peers(&[
        (1, Some(Admission::Bootstrapping)),
        (2, Some(Admission::Bootstrapping)),
    ]);
    assert_eq!(node.at(1300), Verdict::Bootstrap);
}

#[test]
fn undecided_peer_delays_bootstrap_by_five_seconds() {
    let mut node = StartingNode::new(true).attempts(&[(1, accepted(1))]);
    node.peers(&[(1, Some(Admission::Joining))]);
    assert_eq!(node.at(1000), Verdict::AwaitPeers);
    assert_eq!(node.at(5999), Verdict::AwaitPeers);
    assert_eq!(node.at(6000), Verdict::Bootstrap);
}

#[test]
fn seeds_that_start_together_wait_one_second_to_be_discovered() {
    let mut node = StartingNode::new(true).attempts(&[(1, accepted(1)), (ME, None)]);
    node.peers(&[(1, Some(Admission::Bootstrapping))]);
    node.joins_until(1000);
    assert_eq!(node.at(1000), Verdict::Bootstrap);
}

#[test]
fn node_does_not_bootstrap_before_first_join_round() {
    let mut start = StartingNode::new(true);
    start.round = None;
    start.joins_until(10_000);
}

#[test]
fn node_does_not_bootstrap_below_quorum() {
    let mut node = StartingNode {
        quorum: 2,
        ..StartingNode::new(true).attempts(&[(1, absent())])
    };
    node.joins_until(3_600_000);
    node.peers(&[(1, Some(Admission::Bootstrapping))]);
    assert_eq!(node.at(3_600_000), Verdict::Bootstrap);
}

#[test]
fn the_join_timeout_can_outlast_a_dns_cache() {
    let mut node = StartingNode::new(true).attempts(&[(1, absent())]);
    node.bootstrapper.join_timeout = Duration::from_secs(35);
    node.joins_until(35_000);
    assert_eq!(node.at(35_000), Verdict::Bootstrap);
}

fn incompatible(is_member: bool) -> Option<JoinResult> {
    Some(JoinResult::Incompatible {
        reason: "it has another --copies".into(),
        is_member,
    })
}

#[test]
fn node_rejected_for_ring_settings_never_bootstraps() {
    let mut node = StartingNode::new(true).attempts(&[(1, incompatible(true)), (2, None)]);
    node.peers(&[(2, Some(Admission::Bootstrapping))]);
    node.joins_until(10_000);
    let mut node = node.attempts(&[(1, absent()), (2, None)]);
    assert!(
        matches!(node.at(3_600_000), Verdict::Join(_)),
        "the other cluster may only be temporarily unreachable"
    );
}

#[test]
fn only_larger_group_bootstraps_when_ring_settings_differ() {
    for (others, bootstraps) in [(&[1][..], true), (&[1, 3], false)] {
        let attempts: Vec<_> = others
            .iter()
            .map(|other| (*other, incompatible(false)))
            .collect();
        let mut node = StartingNode::new(true).attempts(&attempts);
        node.peers(&[(2, Some(Admission::Bootstrapping))]);
        assert_eq!(node.at(60_000) == Verdict::Bootstrap, bootstraps);
    }
}

#[test]
fn seed_that_this_node_has_refused_is_not_called_until_it_stops_asking() {
    let [refused, other] = [1, 2].map(address);
    let (progress, now) = (Progress::default(), Instant::now());
    progress.record_round(JoinRound {
        attempts: vec![(refused, None), (other, None)],
        unresolved: Vec::new(),
    });

    progress.record_refusal(refused, now);
    assert_eq!(progress.seed_addresses(now), [other]);
    assert_eq!(
        progress.seed_addresses(now + REFUSAL_TIMEOUT),
        [refused, other]
    );
}
