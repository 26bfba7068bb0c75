use super::ReplicaState::{Bystander, InSync, LeaseHolder, Unknown};
use super::*;
use crate::model::{Clock, Entry, UnixMs, UptimeMs};

fn id(name: &str) -> NodeId {
    NodeId::parse(name).unwrap()
}

/// An entry that "w" wrote at this time.
fn entry(at: u64) -> Record {
    let version = Clock::new(&id("w")).stamp(UnixMs(at));
    Record::Entry(Entry { value: b"value".as_slice().into(), content_type: None, version, expiry: None })
}

fn peeked(state: ReplicaState, record: Option<Record>) -> Peeked {
    let (unheard, members) = (Vec::new(), Vec::new());
    Peeked { record, basis: None, state, unheard, members, at: UptimeMs(5) }
}

fn silent() -> Result<Peeked, LinkError> {
    Err(LinkError::Silent(([127, 0, 0, 1], 1).into()))
}

fn gone() -> Result<Peeked, LinkError> {
    Err(LinkError::Refused(([127, 0, 0, 1], 1).into()))
}

/// The answers of the owners "a" and "b", and of the other members if they were asked.
fn replies<const N: usize>(
    owners: [Result<Peeked, LinkError>; 2],
    others: Option<[Result<Peeked, LinkError>; N]>,
) -> Replies {
    let answers = ["a", "b"].map(id).into_iter().zip(owners).collect();
    let mut replies = Replies { owners: 2, is_everybody: false, answers };
    if let Some(others) = others {
        let answers = ["c", "d"].map(id).into_iter().zip(others);
        replies.answers.extend(answers);
        replies.is_everybody = true;
    }
    replies
}

const NOT_ASKED: Option<[Result<Peeked, LinkError>; 0]> = None;

#[test]
fn one_lease_holder_or_all_owners_with_one_in_sync_are_conclusive() {
    let conclusive = |owners| replies(owners, NOT_ASKED).is_conclusive();
    assert!(conclusive([Ok(peeked(LeaseHolder, None)), silent()]));
    assert!(conclusive([Ok(peeked(InSync, None)), Ok(peeked(Unknown, None))]));
    assert!(conclusive([Ok(peeked(InSync, None)), gone()]));
    assert!(!conclusive([Ok(peeked(InSync, None)), silent()]), "the silent owner may have acted");
    assert!(!conclusive([Ok(peeked(Unknown, None)), Ok(peeked(Unknown, None))]), "both may lack a write");
}

#[test]
fn a_silent_member_is_left_out_only_if_no_member_that_answered_hears_it() {
    let deaf_to_b = |state| Peeked { unheard: vec![id("b")], ..peeked(state, None) };
    let all = |c: Peeked| replies([Ok(deaf_to_b(Unknown)), silent()], Some([Ok(c)])).is_conclusive();
    assert!(all(deaf_to_b(Unknown)));
    assert!(!all(peeked(Unknown, None)), "c hears b");
}

#[test]
fn a_member_that_only_another_ring_names_has_to_be_asked() {
    let named = vec![(id("d"), SocketAddr::from(([127, 0, 0, 1], 4)))];
    let c = Peeked { members: named, ..peeked(Unknown, None) };
    let unknown = || Ok(peeked(Unknown, None));
    let without_d = replies([unknown(), unknown()], Some([Ok(c)]));
    assert!(!without_d.is_conclusive());
    assert_eq!(without_d.not_asked().map(|(member, _)| member.clone()).collect::<Vec<_>>(), [id("d")]);
}

#[test]
fn bystanders_are_left_out_only_after_conclusive_answers_under_one_ring() {
    let unknown = || Ok(peeked(Unknown, None));
    let involved = |d| replies([unknown(), unknown()], Some([Ok(peeked(Bystander, None)), d])).involved();
    assert_eq!(involved(unknown()), Some(["a", "b", "d"].map(id).to_vec()));
    assert_eq!(involved(silent()), None);
    let members = vec![(id("d"), SocketAddr::from(([127, 0, 0, 1], 4)))];
    assert_eq!(involved(Ok(Peeked { members, ..peeked(Unknown, None) })), None, "d has another ring");
}

#[test]
fn the_newest_record_counts_and_the_owners_that_lack_it_are_behind() {
    let found = replies(
        [Ok(peeked(InSync, Some(entry(1)))), Ok(peeked(Unknown, None))],
        Some([Ok(peeked(Unknown, Some(entry(2))))]),
    );
    let newest = found.newest().map(|(holder, record)| (holder.clone(), record.version()));
    assert_eq!(newest, Some((id("c"), entry(2).version())));
    assert_eq!(found.behind().collect::<Vec<_>>(), [&id("a"), &id("b")]);
    assert_eq!(found.first(), Some(&id("a")), "an owner is to act, not the member that holds the newest");
}
