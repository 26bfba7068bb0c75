use super::ReplicaState::{Drained, InSync, LeaseHolder, Unknown};
use super::*;
use crate::types::{Clock, Condition, Entry, Kind, UnixMs, UptimeMs};

fn id(name: &str) -> NodeId {
    NodeId::parse(name).unwrap()
}

/// Returns an entry written by node "w" at time `at`.
fn entry(at: u64) -> Record {
    let version = Clock::new(&id("w")).next_version(UnixMs(at));
    Record::Entry(Entry::empty(Kind::String, version))
}

fn peeked(state: ReplicaState, record: Option<Record>) -> PeekResponse {
    let (silent_members, members) = (Vec::new(), Vec::new());
    let knowledge = record.as_ref().map_or(Knowledge::Nothing, |_| Knowledge::Held { lag_ms: 0 });
    PeekResponse {
        record,
        answer: None,
        is_unconfirmed: false,
        knowledge,
        base: None,
        state,
        silent_members,
        members,
        at: UptimeMs(5),
    }
}

fn silent() -> Result<PeekResponse, LinkError> {
    Err(LinkError::Silent(([127, 0, 0, 1], 1).into()))
}

fn gone() -> Result<PeekResponse, LinkError> {
    Err(LinkError::Refused(([127, 0, 0, 1], 1).into()))
}

/// Builds a `Replies` value in which nodes "a" and "b" are the owners. `others` holds the responses of the
/// non-owners, or is `None` if they were not queried.
fn replies<const N: usize>(
    owners: [Result<PeekResponse, LinkError>; 2],
    others: Option<[Result<PeekResponse, LinkError>; N]>,
) -> Replies {
    let responses = ["a", "b"].map(id).into_iter().zip(owners).collect();
    let mut replies = Replies::of_owners(responses);
    if let Some(others) = others {
        let responses = ["c", "d"].map(id).into_iter().zip(others);
        replies.responses.extend(responses);
        replies.queried_all = true;
    }
    replies
}

const NOT_QUERIED: Option<[Result<PeekResponse, LinkError>; 0]> = None;

#[test]
fn lease_holder_or_all_owners_with_one_in_sync_is_conclusive() {
    let conclusive = |owners| replies(owners, NOT_QUERIED).is_conclusive();
    assert!(conclusive([Ok(peeked(LeaseHolder, None)), silent()]));
    assert!(conclusive([Ok(peeked(InSync, None)), Ok(peeked(Unknown, None))]));
    assert!(conclusive([Ok(peeked(InSync, None)), gone()]));
    assert!(!conclusive([Ok(peeked(InSync, None)), silent()]), "the silent owner may have accepted a write");
    assert!(
        !conclusive([Ok(peeked(Unknown, None)), Ok(peeked(Unknown, None))]),
        "both owners may be missing a write"
    );
}

#[test]
fn member_is_ignored_only_if_silent_to_every_responder() {
    let with_b_silent = |state| PeekResponse { silent_members: vec![id("b")], ..peeked(state, None) };
    let all =
        |c: PeekResponse| replies([Ok(with_b_silent(Unknown)), silent()], Some([Ok(c)])).is_conclusive();
    assert!(all(with_b_silent(Unknown)));
    assert!(!all(peeked(Unknown, None)), "c still receives messages from b");
}

#[test]
fn member_of_another_ring_must_be_queried() {
    let listed = vec![(id("d"), SocketAddr::from(([127, 0, 0, 1], 4)))];
    let c = PeekResponse { members: listed, ..peeked(Unknown, None) };
    let unknown = || Ok(peeked(Unknown, None));
    let without_d = replies([unknown(), unknown()], Some([Ok(c)]));
    assert!(!without_d.is_conclusive());
    assert_eq!(without_d.not_queried().map(|(member, _)| member.clone()).collect::<Vec<_>>(), [id("d")]);
}

#[test]
fn drained_members_are_skipped_only_after_conclusive_responses_under_one_ring() {
    let unknown = || Ok(peeked(Unknown, None));
    let undrained = |d| replies([unknown(), unknown()], Some([Ok(peeked(Drained, None)), d])).undrained();
    assert_eq!(undrained(unknown()), Some(["a", "b", "d"].map(id).to_vec()));
    assert_eq!(undrained(silent()), None);
    let members = vec![(id("d"), SocketAddr::from(([127, 0, 0, 1], 4)))];
    assert_eq!(
        undrained(Ok(PeekResponse { members, ..peeked(Unknown, None) })),
        None,
        "d uses a different ring"
    );
}

#[test]
fn newest_record_wins_and_owners_without_it_are_behind() {
    let found = replies(
        [Ok(peeked(InSync, Some(entry(1)))), Ok(peeked(Unknown, None))],
        Some([Ok(peeked(Unknown, Some(entry(2))))]),
    );
    let newest = found.newest().map(|(holder, record)| (holder.clone(), record.version()));
    assert_eq!(newest, Some((id("c"), entry(2).version())));
    assert_eq!(found.behind().collect::<Vec<_>>(), [&id("a"), &id("b")]);
    assert_eq!(found.first(), Some(&id("a")), "an owner is preferred over the member with the newest record");
}

#[test]
fn record_is_ignored_if_its_holders_lag_further_than_another_responder_remembers() {
    let holder = |lag_ms| {
        Ok(PeekResponse { knowledge: Knowledge::Held { lag_ms }, ..peeked(Unknown, Some(entry(1))) })
    };
    let forgetter =
        |age_ms| Ok(PeekResponse { knowledge: Knowledge::Forgotten { age_ms }, ..peeked(Unknown, None) });
    let is_found =
        |owners, other| replies(owners, Some([other])).judged(Duration::from_millis(9)).newest().is_some();
    assert!(!is_found([holder(3000), forgetter(500)], silent()));
    assert!(!is_found([holder(491), forgetter(500)], silent()), "the responses may be 9 ms apart");
    assert!(is_found([holder(3000), forgetter(60_000)], silent()));
    assert!(is_found([holder(3000), forgetter(500)], holder(100)), "c had the key after that time");
    assert!(is_found([holder(0), forgetter(0)], silent()), "a lease holder has missed no write");
}

#[test]
fn only_the_value_that_a_read_or_a_repair_needs_is_kept() {
    let response = |at| {
        let entry = Entry { value: "v".into(), ..Entry::empty(Kind::String, entry(at).version()) };
        Ok(peeked(InSync, Some(Record::Entry(entry))))
    };
    let kept = |written_at: [u64; 2], operation| -> Vec<usize> {
        let trimmed = replies(written_at.map(response), NOT_QUERIED).trimmed_for(operation);
        trimmed.records().map(|(_, record)| record.value_bytes()).collect()
    };
    let key = Key::parse("k").unwrap();
    let (read, write) = (Operation::Get(key.clone()), Operation::Delete(key, Condition::Always));
    assert_eq!([kept([1, 1], &read), kept([1, 2], &read)], [[1, 0], [0, 1]]);
    assert_eq!([kept([1, 1], &write), kept([1, 2], &write)], [[0, 0], [0, 1]]);
}
