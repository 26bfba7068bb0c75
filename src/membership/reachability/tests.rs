use std::cell::RefCell;
use std::num::NonZeroU8;

use proptest::prelude::*;

use super::*;
use crate::gossip::{Absence, ActiveMember, Detection};
use crate::types::UptimeMs as Ms;

const MS: Duration = Duration::from_millis(1);

fn id(number: usize) -> NodeId {
    NodeId::parse(&format!("n{number}")).unwrap()
}

fn address(number: usize) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, number as u8], 8001))
}

fn ids(numbers: &[usize]) -> BTreeSet<NodeId> {
    numbers.iter().copied().map(id).collect()
}

fn entry(number: usize, is_reported: bool) -> Unreachable {
    Unreachable {
        member: id(number).hash64(),
        is_reported,
    }
}

#[derive(Default)]
struct FakeLinks {
    silence: RefCell<BTreeMap<SocketAddr, Duration>>,
    lateness: RefCell<BTreeMap<SocketAddr, Duration>>,
}

impl LinkStats for FakeLinks {
    fn silence(&self, address: SocketAddr) -> Duration {
        self.silence
            .borrow()
            .get(&address)
            .copied()
            .unwrap_or_default()
    }

    fn is_alive(&self, address: SocketAddr, within: Duration) -> bool {
        self.silence(address) < within
    }

    fn lateness(&self, address: SocketAddr) -> Option<Duration> {
        self.lateness.borrow().get(&address).copied()
    }

    fn reset_silence(&self, address: SocketAddr) {
        self.silence.borrow_mut().remove(&address);
    }

    fn truncate_lateness(&self, address: SocketAddr, age: Duration) {
        self.lateness
            .borrow_mut()
            .entry(address)
            .and_modify(|lateness| *lateness = age.min(*lateness));
    }
}

/// The state of the cluster as n1 sees it during one heartbeat. The cluster consists of nodes n1 to
/// n5, and was healthy until now. In the fields, nodes are identified by number and times are in
/// milliseconds.
#[derive(Default)]
struct Scenario {
    silent: &'static [(usize, u32)],
    late: &'static [(usize, u32)],
    suspects: &'static [usize],
    restarted: &'static [usize],
    /// Pairs in which the first member reports the second one as unreachable.
    reports: &'static [(usize, usize)],
    /// Members whose last reachability report has expired.
    quiet: &'static [usize],
    resumed_ago: Option<u64>,
    ring_age: Option<u64>,
    detection: Detection,
}

impl Scenario {
    const NOW: u64 = 60_000;

    fn run(&self) -> Output {
        let (mut state, links) = (Reachability::new(id(1)), FakeLinks::default());
        Scenario::default().tick(&mut state, &links, Ms(Scenario::NOW - 2000));
        let by_address =
            |times: &[(usize, u32)]| times.iter().map(|&(n, ms)| (address(n), ms * MS)).collect();
        links.silence.replace(by_address(self.silent));
        links.lateness.replace(by_address(self.late));
        self.tick(&mut state, &links, Ms(Scenario::NOW))
    }

    fn tick(&self, state: &mut Reachability, links: &FakeLinks, now: Ms) -> Output {
        let active = (2..=5).map(|n| ActiveMember {
            zone: address(n).ip().into(),
            node_id: id(n),
            address: address(n),
            boot_id: 1 + u64::from(self.restarted.contains(&n)),
            suspect: self.suspects.contains(&n),
            is_leaving: false,
        });
        let mut members = Members::new(
            &crate::gossip::Identity::new(id(1), address(1), crate::types::UnixMs(0), 1),
            Ms(0),
        );
        members.observe(active, |_| Absence::Dead, now);

        for n in (2..=5).filter(|n| !self.quiet.contains(n)) {
            let own = self.reports.iter().filter(|(reporter, _)| *reporter == n);
            state.receive(
                &id(n),
                &own.map(|(_, other)| entry(*other, true))
                    .collect::<Vec<_>>(),
                now,
            );
        }

        let ago = |ms: Option<u64>| Ms(ms.map_or(0, |ms| now.0 - ms));
        let addresses = (1..=5).map(|n| (id(n), address(n))).collect();
        let view = &View::without_zones(&id(1), &addresses, NonZeroU8::MIN);
        let resumed_at = ago(self.resumed_ago);
        state.tick(
            &Tick {
                now,
                resumed_at,
                contacted: 4,
                is_leaving: false,
                detection_timeout: self.detection.timeout(),
                members: &members,
                view,
                ring_since: ago(self.ring_age),
            },
            links,
        )
    }
}

#[test]
fn link_statistics_decide_reports_and_probes() {
    const SILENT: Action = Action::Reported { is_slow: false };
    const SLOW: Action = Action::Reported { is_slow: true };
    const ONCE: Action = Action::Probe {
        is_continuous: false,
    };
    const CONTINUOUS: Action = Action::Probe {
        is_continuous: true,
    };

    let base = Scenario::default;
    let silent = || Scenario {
        silent: &[(2, 900)],
        ..base()
    };
    let relaxed = |silent| Scenario {
        silent,
        detection: Detection::Relaxed,
        ..base()
    };
    let slow = || Scenario {
        late: &[(2, 2500)],
        ..base()
    };

    let table: [(&str, Scenario, &[Action]); 16] = [
        ("healthy", base(), &[]),
        (
            "short silence",
            Scenario {
                silent: &[(2, 499)],
                ..base()
            },
            &[],
        ),
        (
            "needs a relay",
            Scenario {
                silent: &[(2, 899)],
                ..base()
            },
            &[ONCE],
        ),
        ("silent", silent(), &[SILENT, CONTINUOUS]),
        ("gossip needs more time", relaxed(&[(2, 1699)]), &[ONCE]),
        (
            "gossip has had its time",
            relaxed(&[(2, 1700)]),
            &[SILENT, CONTINUOUS],
        ),
        (
            "suspected by gossip",
            Scenario {
                suspects: &[2],
                ..silent()
            },
            &[ONCE],
        ),
        (
            "restarted",
            Scenario {
                restarted: &[2],
                ..silent()
            },
            &[],
        ),
        (
            "this node stalled",
            Scenario {
                resumed_ago: Some(1499),
                ..silent()
            },
            &[],
        ),
        (
            "this node stalled long ago",
            Scenario {
                resumed_ago: Some(1900),
                ..silent()
            },
            &[SILENT, CONTINUOUS],
        ),
        (
            "late for a short time",
            Scenario {
                late: &[(2, 2499)],
                ..base()
            },
            &[CONTINUOUS],
        ),
        ("slow", slow(), &[SLOW, CONTINUOUS]),
        (
            "slow during a sync",
            Scenario {
                ring_age: Some(2499),
                ..slow()
            },
            &[CONTINUOUS],
        ),
        (
            "several are slow",
            Scenario {
                late: &[(2, 9000), (3, 9000)],
                ..base()
            },
            &[],
        ),
        (
            "responds but sends no requests",
            Scenario {
                quiet: &[2],
                ..base()
            },
            &[],
        ),
        (
            "reports this node",
            Scenario {
                reports: &[(2, 1)],
                ..base()
            },
            &[],
        ),
    ];

    for (name, scenario, expected) in table {
        let expected: Vec<_> = expected
            .iter()
            .map(|action| (id(2), address(2), *action))
            .collect();
        assert_eq!(scenario.run().actions, expected, "{name}");
    }
}

#[test]
fn reports_decide_which_members_are_excluded() {
    let all_silent = &[(2, 900), (3, 900), (4, 900), (5, 900)];
    let case = |silent, reports| Scenario {
        silent,
        reports,
        ..Scenario::default()
    };

    let table: [(&str, Scenario, &[usize]); 6] = [
        ("one failed link", case(&[(5, 900)], &[]), &[]),
        (
            "half of the others report it",
            case(&[(5, 900)], &[(2, 5)]),
            &[],
        ),
        (
            "most of the others report it",
            case(&[(5, 900)], &[(2, 5), (3, 5)]),
            &[5],
        ),
        (
            "most of the others report this node",
            case(&[], &[(2, 1), (3, 1), (4, 1)]),
            &[1],
        ),
        (
            "this node reaches no member",
            case(all_silent, &[]),
            &[2, 3, 4, 5],
        ),
        (
            "minority side of a partition",
            case(&all_silent[1..], &[(2, 3), (2, 4), (2, 5)]),
            &[3, 4, 5],
        ),
    ];

    for (name, scenario, expected) in table {
        assert_eq!(scenario.run().excluded, ids(expected), "{name}");
    }
}

#[test]
fn a_relay_is_a_member_that_reaches_the_target() {
    let mut state = Reachability::new(id(1));
    state.receive(&id(3), &[entry(2, false)], Ms(0));
    state.receive(&id(4), &[], Ms(0));
    let (id3, id4, id5) = (id(3), id(4), id(5));
    let reachable = [(&id3, address(3)), (&id4, address(4)), (&id5, address(5))];
    assert_eq!(
        state.relay(&id(2), &reachable, Ms(0)),
        Some((id(4), address(4)))
    );
    assert_eq!(
        state.relay(&id(2), &reachable, Ms(1001)),
        None,
        "the reports have expired"
    );
    assert_eq!(
        state.relay(&id(2), &reachable[2..], Ms(0)),
        None,
        "n5 has sent no report"
    );
}

/// Returns the failed links, given pairs `(a, b)` in which member `a` reports member `b` as
/// unreachable.
fn failed(pairs: &[(usize, usize)]) -> Vec<(u64, u64)> {
    let reports: Vec<_> = pairs
        .iter()
        .map(|&(a, b)| (id(a).hash64(), [entry(b, true)]))
        .collect();
    failed_links(
        reports
            .iter()
            .map(|(reporter, entries)| (*reporter, &entries[..])),
    )
}

fn hashes(members: usize) -> BTreeSet<u64> {
    (1..=members).map(|number| id(number).hash64()).collect()
}

fn named(members: usize, hashes: &BTreeSet<u64>) -> Vec<NodeId> {
    (1..=members)
        .map(id)
        .filter(|member| hashes.contains(&member.hash64()))
        .collect()
}

fn isolated(members: usize, pairs: &[(usize, usize)]) -> Vec<NodeId> {
    named(
        members,
        &isolated_minority(&hashes(members), &failed(pairs)),
    )
}

#[test]
fn a_member_is_isolated_only_if_most_of_its_links_have_failed() {
    assert_eq!(isolated(3, &[(1, 2)]), []);
    assert_eq!(isolated(3, &[(1, 2), (1, 3)]), [id(1)]);
    assert_eq!(
        isolated(5, &[(5, 2), (5, 3), (5, 4)]),
        [id(5)],
        "it reaches one member"
    );
    assert_eq!(
        isolated(5, &[(5, 3), (5, 4)]),
        [],
        "it reaches half of the members"
    );
    assert_eq!(
        isolated(3, &[(1, 3), (3, 3)]),
        [],
        "a member's report about itself does not count"
    );
    assert_eq!(isolated(2, &[(1, 2)]), [], "two members have no majority");
    assert_eq!(
        isolated(4, &[(1, 3), (1, 4), (2, 3), (2, 4)]),
        [],
        "two halves are a partition"
    );
}

proptest! {
    #[test]
    fn isolated_members_are_a_minority_with_at_least_two_failed_links(
        members in 1_usize..9,
        pairs in prop::collection::vec((1_usize..9, 1_usize..9), 0..40),
    ) {
        let isolated = isolated(members, &pairs);
        prop_assert!(2 * isolated.len() < members.max(1));
        for member in isolated {
            let links: BTreeSet<_> = pairs
                .iter()
                .flat_map(|(a, b)| [(id(*a), id(*b)), (id(*b), id(*a))])
                .filter(|(a, b)| *a == member && *b != member)
                .collect();
            prop_assert!(links.len() >= 2);
        }
    }
}

#[test]
fn a_partition_disconnects_the_other_side_but_a_chain_of_relays_does_not() {
    let disconnected = |me, members: usize, pairs: &[(usize, usize)]| -> Vec<NodeId> {
        named(
            members,
            &disconnected_from(id(me).hash64(), &hashes(members), &failed(pairs)),
        )
    };

    let halves = [(1, 3), (1, 4), (2, 3), (2, 4)];
    assert_eq!(
        [1, 2].map(|me| disconnected(me, 4, &halves)),
        [[id(3), id(4)], [id(3), id(4)]]
    );
    assert_eq!(
        [3, 4].map(|me| disconnected(me, 4, &halves)),
        [[id(1), id(2)], [id(1), id(2)]]
    );

    // These links fail, which leaves only the chain 1-2-3-4.
    let chain = [(1, 3), (1, 4), (2, 4)];
    assert!(
        [1, 2, 3, 4]
            .iter()
            .all(|me| disconnected(*me, 4, &chain).is_empty()),
        "all share one ring"
    );
    assert_eq!(disconnected(1, 2, &[(1, 2)]), [id(2)]);
}

#[test]
fn the_hold_down_time_doubles_with_each_report() {
    let mut path = Path::default();
    assert!(!path.update(1, 899 * MS, true, Ms(0)));
    assert!(path.update(1, 900 * MS, true, Ms(1)));
    assert!(!path.update(1, 10 * MS, true, Ms(1000)) && path.is_reported);
    assert!(!path.update(1, 10 * MS, true, Ms(5999)));
    assert!(path.update(1, 10 * MS, true, Ms(6000)) && !path.is_reported);
    assert!(path.update(1, 1000 * MS, true, Ms(9000)));
    assert!(
        !path.update(1, 10 * MS, true, Ms(10_000)) && !path.update(1, 500 * MS, true, Ms(15_000)),
        "a new failure restarts the hold-down time"
    );
    assert!(
        !path.update(1, 10 * MS, true, Ms(16_000)) && !path.update(1, 10 * MS, true, Ms(25_999))
    );
    assert!(path.update(1, 10 * MS, true, Ms(26_000)));
    assert!(
        !path.update(1, 10 * MS, true, Ms(3_700_000)) && path.reports == 0,
        "reset after an hour"
    );
}

#[test]
fn a_suspect_is_left_to_gossip() {
    let mut path = Path::default();
    assert!(!path.update(1, 9000 * MS, false, Ms(0)) && !path.is_reported);
    assert!(
        path.update(1, 9100 * MS, true, Ms(100)),
        "it is healthy again, but still silent"
    );
}

#[test]
fn a_restart_resets_the_path() {
    let mut path = Path::default();
    path.update(1, 1000 * MS, true, Ms(0));
    path.update(2, Duration::ZERO, true, Ms(10));
    assert!(!path.is_reported && path.reports == 0);
}
