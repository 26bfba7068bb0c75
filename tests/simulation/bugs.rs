//! Shows that the simulation can fail: `make soak PART=bugs`. The rules of replication have their
//! switches in the model checker.
//!
//! A process reads `INJECTED_BUG` once, so each case runs this test binary again.

use std::process::{Command, Output};

const RANDOM_TEST: &str = "promises_hold_under_random_faults";
const RESTARTS_TEST: &str = "keys_stay_current_across_random_restarts";

/// The bugs that random faults must find, with the first seed and the step that select a kind of
/// schedule.
const BUGS: [(&str, u64, u64); 7] = [
    ("silent-loss", 0, 4),
    ("unshared-reads", 7, 16),
    ("transfer-is-use", 15, 16),
    ("gap-is-ignored", 1, 3),
    ("message-twice", 1, 3),
    ("zones-are-ignored", 14, 32),
    ("write-ignores-locks", 0, 5),
];

/// The bugs that random restarts must find.
const RESTART_BUGS: [&str; 3] = ["only-holders-save", "waiting-drops-file", "file-is-reused"];

/// The bugs that need a scripted scenario, with a part of its name.
const SCRIPTED_BUGS: [(&str, &str); 28] = [
    ("seeds-uncalled", "restarted_seed"),
    ("bulk-skips-locked", "no_old_or_untagged"),
    ("unlock-before-publish", "messages_follow"),
    ("late-abort", "keeps_no_intents"),
    ("own-clock", "see_one_clock"),
    ("chunk-keeps-keys", "after_many_expirations"),
    ("group-shares-errors", "not_their_errors"),
    ("group-shares-timeout", "of_an_older_one"),
    ("torn-reads", "see_a_transaction_whole"),
    ("token-outlives-write", "notices_any_write"),
    ("silent-is-dead", "lost_datagrams"),
    ("change-before-commit", "two_close_writes"),
    ("read-before-watch", "two_close_writes"),
    ("eviction-is-no-change", "flushes_and_evictions"),
    ("flush-is-no-change", "flushes_and_evictions"),
    ("overflow-without-gap", "left_the_journal"),
    ("cover-without-gap", "before_its_slot_is_polled"),
    ("cover-never-expires", "in_any_failure"),
    ("uncovered-without-gap", "in_any_failure"),
    ("watch-is-forgotten", "no_memory_to_watch"),
    ("own-write-is-late", "its_own_write"),
    ("turn-is-not-passed-on", "timed_out_or_left"),
    ("pop-for-gone-client", "timed_out_or_left"),
    ("pop-without-probe", "costs_the_others_no_job"),
    ("ambiguous-pop-is-repeated", "unknown_outcome_is_reported"),
    ("lease-is-unconditional", "absent_key_once"),
    ("handover-is-silent", "no_event_in_a_planned"),
    ("silence-is-no-loss", "may_miss_an_event"),
];

/// States of large or busy clusters, in which the guarantees must hold. The columns are those of
/// [`BUGS`].
const RARE_STATES: [(&str, u64, u64); 3] = [
    ("few-co-owners", 0, 1),
    ("full-request-lane", 0, 1),
    ("late-evictions", 7, 8),
];

#[test]
#[ignore = "takes minutes; `make soak PART=bugs` runs it"]
fn random_faults_find_each_bug() {
    for (bug, first, step) in BUGS {
        find(RANDOM_TEST, bug, first, step);
    }
}

#[test]
#[ignore = "takes minutes; `make soak PART=bugs` runs it"]
fn restarts_find_each_bug() {
    for bug in RESTART_BUGS {
        find(RESTARTS_TEST, bug, 0, 1);
    }
}

#[test]
#[ignore = "takes minutes; `make soak PART=bugs` runs it"]
fn scenarios_find_each_scripted_bug() {
    let is_violation = |line: &str| {
        line.starts_with("seed ")
            && ["old", "wrong", "lost"]
                .iter()
                .any(|kind| line.contains(kind))
    };
    for (bug, scenario) in SCRIPTED_BUGS {
        let (passes, text) = run(scenario, bug, &[]);
        assert!(
            !passes && text.lines().any(is_violation),
            "{scenario} does not find {bug}:\n{text}"
        );
    }
}

#[test]
#[ignore = "takes minutes; `make soak PART=bugs` runs it"]
fn guarantees_hold_in_rare_states() {
    for (state, first, step) in RARE_STATES {
        let (passes, text) = run(
            RANDOM_TEST,
            state,
            &[("FIRST", first), ("STEP", step), ("SEEDS", 20)],
        );
        assert!(passes, "with {state}:\n{text}");
    }
}

/// Requires a seed of `test` that fails with `bug`, and passes without it.
fn find(test: &str, bug: &str, first: u64, step: u64) {
    let seeds = [("FIRST", first), ("STEP", step), ("SEEDS", 500)];
    let (_, text) = run(test, bug, &seeds);
    let seed = text.lines().find_map(|line| {
        line.strip_prefix("seed ")?
            .split_once(" fails")?
            .0
            .parse()
            .ok()
    });
    let seed = seed.unwrap_or_else(|| panic!("no seed finds {bug}:\n{text}"));

    let (passes, _) = run(test, "", &[("SEED", seed)]);
    assert!(passes, "seed {seed} also fails without {bug}");
    println!("seed {seed} finds {bug}");
}

/// Returns whether the tests that match `filter` pass, and their standard error.
fn run(filter: &str, bug: &str, variables: &[(&str, u64)]) -> (bool, String) {
    let Output { status, stderr, .. } =
        Command::new(std::env::current_exe().expect("test should have a path"))
            .args([filter, "--nocapture"])
            .env_remove("SEED")
            .envs([("INJECTED_BUG", bug), ("UNTIL_FAILURE", "1")])
            .envs(
                variables
                    .iter()
                    .map(|(name, value)| (name, value.to_string())),
            )
            .output()
            .expect("test should start");
    (status.success(), String::from_utf8_lossy(&stderr).into())
}
