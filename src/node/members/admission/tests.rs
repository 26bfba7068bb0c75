use super::*;

/// The first moments of a node: what it sees, and when.
struct Start {
    judge: Judge,
    began: Instant,
    round: Option<Round>,
    peers: Vec<(SocketAddr, Option<Admission>)>,
    quorum: usize,
}

fn address(last: u8) -> SocketAddr {
    ([10, 0, 0, last], 8001).into()
}

const ME: u8 = 9;

impl Start {
    fn told(was_told: bool) -> Start {
        let began = Instant::now();
        let judge = Judge::new(was_told, Duration::from_secs(5), began);
        Start { judge, began, round: Some(Round::default()), peers: Vec::new(), quorum: 0 }
    }

    fn greeted(mut self, greeted: &[(u8, Option<Greeting>)]) -> Start {
        let greeted = greeted.iter().map(|(last, greeting)| (address(*last), greeting.clone())).collect();
        self.round = Some(Round { greeted, unresolved: Vec::new() });
        self
    }

    fn peers(&mut self, peers: &[(u8, Option<Admission>)]) {
        self.peers = peers.iter().map(|(last, admission)| (address(*last), *admission)).collect();
    }

    fn at(&mut self, ms: u64) -> Verdict {
        let seen = Surroundings {
            me: address(ME),
            round: self.round.as_ref(),
            peers: &self.peers,
            quorum: self.quorum,
        };
        self.judge.judge(&seen, self.began + Duration::from_millis(ms))
    }

    #[track_caller]
    fn joins_until(&mut self, ms: u64) {
        for at in [0, ms / 2, ms - 1] {
            assert!(matches!(self.at(at), Verdict::Join(_)), "at {at} ms: {:?}", self.at(at));
        }
    }
}

fn absent() -> Option<Greeting> {
    Some(Greeting::Absent("nothing listens there".into()))
}

fn welcomed(advertised: u8) -> Option<Greeting> {
    Some(Greeting::Welcomed(address(advertised)))
}

fn turned_away() -> Option<Greeting> {
    Some(Greeting::TurnedAway("this node's name is still taken".into()))
}

#[test]
fn a_node_that_was_told_of_nobody_waits_a_second_to_be_found() {
    let mut first = Start::told(false);
    first.joins_until(1000);
    assert_eq!(first.at(1000), Verdict::Bootstrap);
    let mut of_itself = Start::told(true).greeted(&[(ME, None), (1, Some(Greeting::Itself))]);
    of_itself.joins_until(1000);
    assert_eq!(of_itself.at(1000), Verdict::Bootstrap);
}

#[test]
fn a_first_node_is_not_held_up_by_those_that_join_it() {
    let mut first = Start::told(false);
    first.peers(&[(1, Some(Admission::Joining))]);
    first.joins_until(1000);
    assert_eq!(first.at(1000), Verdict::Bootstrap);
}

#[test]
fn a_node_that_nobody_answers_begins_after_five_seconds() {
    let mut early = Start::told(true).greeted(&[(1, absent()), (2, absent())]);
    early.joins_until(5000);
    assert_eq!(early.at(5000), Verdict::Bootstrap);
    let mut nameless = Start::told(true);
    nameless.round = Some(Round { greeted: Vec::new(), unresolved: vec!["no such name".into()] });
    nameless.joins_until(5000);
    assert_eq!(nameless.at(5000), Verdict::Bootstrap);
}

#[test]
fn a_node_that_a_member_turns_away_never_begins_by_itself() {
    let mut double = Start::told(true).greeted(&[(1, turned_away()), (2, absent())]);
    double.joins_until(3_600_000);
    // Now the member is gone, too. The node begins five seconds after it last knew of the member.
    let mut double = double.greeted(&[(1, absent()), (2, absent())]);
    assert!(matches!(double.at(3_604_998), Verdict::Join(_)));
    assert_eq!(double.at(3_604_999), Verdict::Bootstrap);
}

#[test]
fn a_node_whose_datagrams_do_not_pass_stays_outside_and_says_so() {
    let unheard = Some(Greeting::Unheard("UDP does not arrive".into()));
    let mut closed = Start::told(true).greeted(&[(1, unheard), (2, absent())]);
    assert!(closed.round.as_ref().unwrap().is_unheard());
    closed.joins_until(3_600_000);
    assert_eq!(closed.at(0), Verdict::Join("UDP does not arrive".into()));
}

#[test]
fn a_node_outside_that_is_not_reached_holds_back_only_those_without_peers() {
    let apart = Some(Greeting::Apart("UDP does not arrive".into()));
    let mut at_fault = Start::told(true).greeted(&[(1, apart.clone()), (2, apart.clone())]);
    at_fault.joins_until(3_600_000);
    let mut other = Start::told(true).greeted(&[(1, apart), (2, welcomed(2))]);
    other.peers(&[(2, Some(Admission::Bootstrapping))]);
    other.joins_until(5000);
    assert_eq!(other.at(5000), Verdict::Bootstrap);
}

#[test]
fn a_node_with_a_peer_that_is_a_member_or_has_not_said_so_never_begins_by_itself() {
    for admission in [Some(Admission::Admitted), None] {
        let mut found = Start::told(false);
        found.peers(&[(1, admission), (2, Some(Admission::Joining))]);
        found.joins_until(3_600_000);
    }
}

#[test]
fn a_node_that_is_welcomed_and_not_heard_of_again_waits() {
    let mut unheard = Start::told(true).greeted(&[(1, welcomed(1))]);
    let Verdict::Join(reason) = unheard.at(60_000) else { panic!("{:?}", unheard.at(60_000)) };
    assert!(reason.contains("UDP"), "{reason}");
}

#[test]
fn nodes_that_were_told_of_each_other_alone_begin_as_soon_as_all_agree() {
    let mut one = Start::told(true).greeted(&[(1, welcomed(1)), (2, absent()), (ME, None)]);
    one.peers(&[(1, Some(Admission::Joining))]);
    assert!(matches!(one.at(100), Verdict::Join(_)), "the second has not come yet");
    one.peers(&[(1, Some(Admission::Joining)), (2, Some(Admission::Joining))]);
    assert_eq!(one.at(200), Verdict::Agree);
    one.peers(&[(1, Some(Admission::Bootstrapping)), (2, Some(Admission::Bootstrapping))]);
    assert_eq!(one.at(300), Verdict::Bootstrap);
}

#[test]
fn a_peer_that_never_makes_up_its_mind_holds_the_others_for_five_seconds() {
    let mut one = Start::told(true).greeted(&[(1, welcomed(1))]);
    one.peers(&[(1, Some(Admission::Joining))]);
    assert_eq!(one.at(0), Verdict::Agree);
    assert_eq!(one.at(4999), Verdict::Agree);
    assert_eq!(one.at(5000), Verdict::Bootstrap);
}

#[test]
fn before_the_first_round_of_greetings_nothing_is_known() {
    let mut start = Start::told(true);
    start.round = None;
    start.joins_until(10_000);
}

#[test]
fn a_node_starts_no_cluster_below_its_quorum() {
    let mut node = Start { quorum: 2, ..Start::told(true).greeted(&[(1, absent())]) };
    node.joins_until(3_600_000);
    node.peers(&[(1, Some(Admission::Bootstrapping))]);
    assert_eq!(node.at(3_600_000), Verdict::Bootstrap);
}

#[test]
fn the_join_timeout_can_outlast_a_dns_cache() {
    let mut node = Start::told(true).greeted(&[(1, absent())]);
    node.judge.join_timeout = Duration::from_secs(35);
    node.joins_until(35_000);
    assert_eq!(node.at(35_000), Verdict::Bootstrap);
}

fn incompatible(is_member: bool) -> Option<Greeting> {
    Some(Greeting::Incompatible { reason: "it has another --copies".into(), is_member })
}

#[test]
fn a_node_that_a_cluster_has_rejected_for_its_ring_settings_never_starts_another() {
    let mut node = Start::told(true).greeted(&[(1, incompatible(true)), (2, None)]);
    node.peers(&[(2, Some(Admission::Bootstrapping))]);
    node.joins_until(10_000);
    let mut node = node.greeted(&[(1, absent()), (2, None)]);
    assert!(matches!(node.at(3_600_000), Verdict::Join(_)), "that cluster may only be silent");
}

#[test]
fn of_nodes_that_start_with_different_ring_settings_only_the_larger_group_bootstraps() {
    for (others, bootstraps) in [(&[1][..], true), (&[1, 3], false)] {
        let greeted: Vec<_> = others.iter().map(|other| (*other, incompatible(false))).collect();
        let mut node = Start::told(true).greeted(&greeted);
        node.peers(&[(2, Some(Admission::Bootstrapping))]);
        assert_eq!(node.at(60_000) == Verdict::Bootstrap, bootstraps);
    }
}
