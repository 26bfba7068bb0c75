//! Counts the round trips between nodes that a pipeline takes. Loopback hides them, so three full
//! nodes are 10 ms apart. The client is beside one of them.

use std::time::{Duration, Instant};

use shoal_kit::full;
use shoal_kit::measurements::Measurements;
use shoal_kit::proxy;
use shoal_kit::resp::Client;
use shoal_kit::round_trips::{ROWS, SCRIPT};

const ROUND_TRIP: Duration = Duration::from_millis(10);

/// Prints a Markdown table. Returns whether all rows are within their limits.
pub(super) fn run() -> bool {
    let cluster = proxy::distant_cluster(3, ROUND_TRIP, &["--max-memory=16MiB"]);
    full::fill_with(&cluster, 10_000);
    let mut client = Client::connect(cluster[1].address);
    client.set_up(&[format!("SCRIPT LOAD {SCRIPT}")]);

    println!("| Pipeline of 100 | Round trips | Limit |\n| --- | --- | --- |");
    let mut passed = true;
    for row in ROWS {
        let commands = row.commands();
        let mut round_trips = Measurements::default();
        for _ in 0..7 {
            let started = Instant::now();
            client.set_up(&commands);
            round_trips.add(started.elapsed().div_duration_f64(ROUND_TRIP));
        }

        let median = round_trips.median();
        println!("| {} | {median:.1} | {} |", row.name, row.round_trips_max);
        passed &= median <= row.round_trips_max.into();
    }
    passed
}
