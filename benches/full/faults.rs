//! Runs the fault scenarios from [`shoal_kit::full`] with production-sized data and unthrottled
//! clients.

use shoal_kit::cluster::Cluster;
use shoal_kit::full::{
    DELETES, EXPIRIES, Outcome, delete_during_pause, delete_during_ring_change, evict_during_pause,
};

use super::Report;

const KEYS: usize = 220_000;

pub(super) fn run(report: &mut Report) {
    let pauses = [
        ("pause, 40000 expiries", EXPIRIES, 40_000),
        ("pause, 400000 expiries", EXPIRIES, 400_000),
        ("pause, 400000 deletes", DELETES, 400_000),
    ];
    for (name, churn, commands) in pauses {
        check(
            report,
            name,
            &delete_during_pause(&mut Cluster::start(3), churn, commands),
        );
    }
    let outcome = evict_during_pause(&mut Cluster::start_with(3, &["--max-memory=16MiB"]), 6000);
    check(report, "pause, evictions", &outcome);

    // The expiry workload needs more memory, because expired keys use memory until a background
    // sweep removes them. With only 64 MiB, the nodes would evict live keys, which the benchmark
    // would count as lost.
    let churns = [
        ("deletes", DELETES, "--max-memory=64MiB"),
        ("expiries", EXPIRIES, "--max-memory=256MiB"),
    ];
    for (name, churn, memory) in churns {
        let join = |cluster: &mut Cluster| _ = cluster.add(&[memory]);
        let outcome =
            delete_during_ring_change(&mut Cluster::start_with(3, &[memory]), KEYS, churn, join);
        check(report, &format!("join, {name}"), &outcome);
        let leave = |cluster: &mut Cluster| _ = cluster.terminate(4);
        let outcome =
            delete_during_ring_change(&mut Cluster::start_with(4, &[memory]), KEYS, churn, leave);
        check(report, &format!("leave, {name}"), &outcome);
    }
}

fn check(report: &mut Report, name: &str, outcome: &Outcome) {
    let Outcome {
        changed,
        stale,
        live,
        lost,
        per_second,
    } = *outcome;
    let details = format!("of {changed}, at {per_second:.0} commands per second");
    report.at_most(&format!("{name}: old values"), stale as f64, 0.0, &details);
    if live > 0 {
        report.at_most(
            &format!("{name}: live keys lost"),
            lost as f64,
            0.0,
            &format!("of {live}"),
        );
    }
}
