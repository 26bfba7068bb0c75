use std::num::NonZeroU8;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use shoal_types::Scope;

use super::*;
use crate::Instance;

fn config() -> Config {
    Config::new(Instance(0), NonZeroU8::MIN)
}

fn elect(lineage: &Lineage, proposer: u64) -> Lineage {
    let last = lineage.history.epochs.first().copied().unwrap_or_default();
    let succession = Succession {
        epoch: last.next(Instance(proposer)),
        ..Succession::default()
    };
    lineage.clone().succeed(succession, &config())
}

#[test]
fn replica_is_replaced_for_free_until_its_epoch_leaves_the_history() {
    let mut paused = elect(&Lineage::default(), 1);
    paused.record(&Keys::one(0), &config());
    let current = (1..History::EPOCHS_MAX).fold(paused.clone(), |lineage, _| elect(&lineage, 1));
    assert!(current.cost(&[&paused], &config()).is_empty());
    assert_eq!(
        elect(&current, 1).cost(&[&paused], &config()),
        paused.writes.keys
    );
}

#[test]
fn replica_is_replaced_for_free_after_any_number_of_its_own_elections() {
    let mut common = elect(&Lineage::default(), 1);
    common.record(&Keys::one(0), &config());
    let away = (0..2 * History::EPOCHS_MAX).fold(common.clone(), |lineage, _| elect(&lineage, 1));
    assert!(elect(&common, 2).cost(&[&away], &config()).is_empty());
}

#[test]
fn merge_of_full_histories_keeps_the_newest_epochs_of_both() {
    let branch = |proposer, length| {
        (0..length).fold(Lineage::default(), |lineage, _| elect(&lineage, proposer))
    };
    let winner = branch(1, 100);
    let loser = branch(2, 40);
    let succession = Succession {
        epoch: winner.history.epochs[0].next(Instance(1)),
        others: &[&loser],
        ..Succession::default()
    };
    let merged = winner.history.succeed(succession, &config());
    assert_eq!(merged.epochs.len(), History::EPOCHS_MAX);
    for branch in [winner, loser] {
        assert!(
            branch.history.epochs[..15]
                .iter()
                .all(|epoch| merged.contains(*epoch))
        );
    }
}

/// Holds an election among `members`, which the first one wins.
fn merge_into(members: [&Lineage; 2], epoch: Epoch) -> Lineage {
    let succession = Succession {
        epoch,
        others: &members,
        ..Succession::default()
    };
    members[0].clone().succeed(succession, &config())
}

/// Returns the lineage of a side that has restarted the slot without `intact`.
fn restart_without(intact: &Lineage) -> Lineage {
    let gap = intact.history.epochs[0];
    let succession = Succession {
        epoch: gap.next(Instance(3)),
        gaps: &[gap],
        ..Succession::default()
    };
    Lineage::default().succeed(succession, &config())
}

fn flush(prefix: &[u8]) -> Keys {
    Keys::Scopes([Scope::new(prefix)].into())
}

/// Either can win when they meet. The slot may have been emptied once before, for good.
#[test]
fn old_member_that_meets_an_emptied_side_costs_the_intact_side_nothing() {
    let first = elect(&Lineage::default(), 1);
    for start in [restart_without(&first), first] {
        for keys in [Keys::Hashes((0..1024).collect()), flush(b"a")] {
            let mut old = start.clone();
            old.record(&keys, &config());
            let intact = elect(&old, 2);
            let emptied = restart_without(&intact);

            let epoch = emptied.history.epochs[0].next(Instance(3));
            for members in [[&old, &emptied], [&emptied, &old]] {
                let merged = merge_into(members, epoch);
                assert_eq!(intact.cost(&[&merged], &config()), WriteSet::default());
                assert_eq!(merged.loss(&[&intact], &config()), 1024);
            }
        }
    }
}

/// The first set has the keys of an old member, and the second one a flush that is already merged.
#[test]
fn winner_pays_for_no_write_that_is_in_only_one_set() {
    let mut old = elect(&Lineage::default(), 1);
    old.record(&Keys::one(7), &config());
    let intact = elect(&old, 2);
    let mut flushed = restart_without(&intact);
    flushed.record(&flush(b"a"), &config());

    let epoch = flushed.history.epochs[0].next(Instance(4));
    let succession = Succession {
        epoch,
        lacks_holder: true,
        ..Succession::default()
    };
    let cut_off = flushed.clone().succeed(succession, &config());
    let cut_off = merge_into([&cut_off, &old], epoch.next(Instance(4)));
    let winner = merge_into([&intact, &flushed], epoch.next(Instance(2)));

    assert_eq!(winner.cost(&[&cut_off], &config()), WriteSet::default());
}

#[test]
fn emptied_side_costs_only_its_writes_after_any_number_of_failures() {
    let intact = elect(&Lineage::default(), 1);
    let mut emptied = restart_without(&intact);
    for hash in 0..50 {
        emptied.record(&Keys::one(hash), &config());
        let succession = Succession {
            epoch: emptied.history.epochs[0].next(Instance(3)),
            lacks_holder: true,
            ..Succession::default()
        };
        emptied = emptied.succeed(succession, &config());
    }

    assert_eq!(intact.loss(&[&emptied], &config()), 50);
}

/// The last state of one epoch. Values are the times of their writes.
#[derive(Clone, Default)]
struct Branch {
    lineage: Lineage,
    values: [Option<u32>; 3],
    /// The last write to each key in any epoch that this one has replaced.
    latest: [Option<u32>; 3],
    is_fenced: bool,
}

/// The model checker rarely gets beyond three branches. Here, any epochs can meet, and any of them
/// can win.
#[test]
fn no_order_of_merges_keeps_an_overwritten_value() {
    for seed in 0..20_000 {
        let mut random = SmallRng::seed_from_u64(seed);
        let config = Config {
            history_epochs: [2, 3, 5, 32][random.random_range(0..4)],
            ..config()
        };
        let mut branches = vec![Branch {
            lineage: elect(&Lineage::default(), 1),
            ..Branch::default()
        }];

        for time in 0..40 {
            let recent = random.random_range(branches.len().saturating_sub(4)..branches.len());
            if random.random() {
                let winner = merge(&mut random, &mut branches, &config);
                let is_current = |key: usize| {
                    winner.values[key].is_none() || winner.values[key] == winner.latest[key]
                };
                assert!((0..3).all(is_current), "seed {seed}");
                branches.push(winner);
            } else if !branches[recent].is_fenced {
                let key = random.random_range(0..3);
                let keys = if random.random_ratio(1, 4) {
                    flush(&[key as u8])
                } else {
                    Keys::one(key as u16)
                };
                branches[recent].lineage.record(&keys, &config);
                branches[recent].values[key] = Some(time);
                branches[recent].latest[key] = Some(time);
            }
        }
    }
}

/// Holds an election in which some branches have a member, and others are only reported as rows.
fn merge(random: &mut SmallRng, branches: &mut [Branch], config: &Config) -> Branch {
    let mut pick = |counts: &[usize]| -> Vec<usize> {
        let count = counts[random.random_range(0..counts.len())];
        (0..count)
            .map(|_| random.random_range(0..branches.len()))
            .collect()
    };

    let members = pick(&[0, 1, 1, 1, 2, 2, 2, 3]);
    let rows = pick(&[0, 0, 0, 0, 1, 2]);
    for member in &members {
        branches[*member].is_fenced = true;
    }

    let epoch_of = |index: &usize| branches[*index].lineage.history.epochs[0];
    let others: Vec<&Lineage> = members
        .iter()
        .map(|member| &branches[*member].lineage)
        .collect();
    let mut gaps: Vec<Epoch> = rows.iter().map(epoch_of).collect();
    gaps.retain(|epoch| !others.iter().any(|other| other.history.contains(*epoch)));

    let mut winner = members
        .first()
        .map(|member| branches[*member].clone())
        .unwrap_or_default();
    let purge = if gaps.is_empty() {
        winner.lineage.cost(&others, config)
    } else {
        WriteSet::all()
    };

    for key in 0..3 {
        winner.values[key].take_if(|_| purge.contains(&[key as u8], key as u16));
        winner.latest[key] = members
            .iter()
            .chain(&rows)
            .filter_map(|index| branches[*index].latest[key])
            .max();
    }

    let succession = Succession {
        epoch: epoch_of(&(branches.len() - 1)).next(Instance(1)),
        others: &others,
        committed: &[epoch_of(&random.random_range(0..branches.len()))],
        gaps: &gaps,
        lacks_holder: random.random_ratio(1, 3),
        ..Succession::default()
    };
    Branch {
        lineage: winner.lineage.succeed(succession, config),
        is_fenced: false,
        ..winner
    }
}
