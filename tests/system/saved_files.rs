//! A stop saves, and a saved file outlives the mistakes of the next start.

use std::fs;
use std::thread::sleep;
use std::time::Duration;

use shoal_kit::files::{TempDir, secret};
use shoal_kit::full::keys;

use crate::doctor::finds;
use crate::process::{WAIT_TIMEOUT, poll, run};
use crate::restart::Saving;

const IMPATIENT: &[&str] = &["--stop-delay=1s", "--repair-delay=1s", "--join-timeout=1s"];

/// Replaces each node's file with the oldest one that it has kept, as `doctor` advises.
fn put_back(saving: &Saving, numbers: &[usize]) {
    for number in numbers {
        let file = saving.file(*number);
        let names = fs::read_dir(file.parent().unwrap()).unwrap();
        let names = names.map(|entry| entry.unwrap().path());
        let oldest = names.filter(|name| *name != file).min();
        fs::rename(oldest.expect("a file should be kept"), &file).unwrap();
    }
}

#[test]
fn repeated_signals_do_not_end_a_save() {
    let sessions = keys("session", 0..5000);
    let mut saving = Saving::start(1, &[]);
    saving.client(1).set_all(&sessions, &"v".repeat(1000));

    saving.cluster.request_shutdown(1);
    while saving.cluster.node(1).process().exit_status().is_none() {
        saving.cluster.request_shutdown(1);
        sleep(Duration::from_millis(5));
    }
    assert!(saving.cluster.wait_for_exit(1).success());
    saving.resume(&[1]);
    assert_eq!(saving.client(1).existing(&sessions), sessions);
}

#[test]
fn later_signal_ends_the_stop_delay_and_still_saves() {
    let mut saving = Saving::start(2, &[&["--stop-delay=5m"]]);
    saving.cluster.request_shutdown(2);
    assert!(saving.cluster[2].log().wait_for("delaying shutdown"));

    assert!(poll(WAIT_TIMEOUT, || {
        saving.cluster.request_shutdown(2);
        saving.cluster[2].log().text().contains("second signal")
            || saving.cluster.node(2).process().exit_status().is_some()
    }));
    assert!(saving.cluster.wait_for_exit(2).success());
    assert!(saving.file(2).exists());
}

#[test]
fn nodes_that_all_stop_do_not_sit_out_the_stop_delay() {
    let sessions = keys("session", 0..300);
    for nodes in [&[1][..], &[1, 2, 3]] {
        let mut saving = Saving::start(nodes.len(), &[&["--stop-delay=5m"]]);
        saving.client(1).set_all(&sessions, "v");
        saving.stop(nodes);
        saving.resume(nodes);
        assert_eq!(saving.client(1).existing(&sessions), sessions);
    }
}

#[test]
fn files_outlive_starts_with_a_wrong_setting_and_can_be_put_back() {
    const ALL: &[usize] = &[1, 2, 3];
    let _heavy = crate::run_as_heavy();
    let directory = TempDir::new();
    let [right, wrong] = ["right", "wrong"]
        .map(|name| format!("--cluster-secret-file={}", directory.write(name, &secret())));
    let sessions = keys("session", 0..300);
    let mut saving = Saving::start(3, &[&["--join-timeout=5s", &right]]);
    saving.client(1).set_all(&sessions, "v");

    for (flags, cause) in [
        (vec![&*wrong], "another cluster secret"),
        (vec![&right, "--cluster=other"], "cluster"),
    ] {
        saving.stop(ALL);
        let settings = saving.flags.split_off(1);
        saving.flags.extend(flags.into_iter().map(String::from));
        saving.resume(ALL);
        let address = saving.cluster[1].address;
        assert!(finds(address, cause, "put back replicas.kept-"));
        assert_eq!(run(&["doctor", "--node", &address.to_string()]).code, 1);

        // Neither the next save nor the next start touches it.
        saving.stop(ALL);
        saving.resume(ALL);
        assert!(finds(address, "n3 keeps 1 saved file", "mv replicas.kept-"));

        saving.stop(ALL);
        put_back(&saving, ALL);
        saving.flags.splice(1.., settings);
        saving.resume(ALL);
        assert_eq!(saving.client(1).existing(&sessions), sessions);
        let findings = run(&["doctor", "--node", &address.to_string()]).stdout;
        assert!(!findings.contains("replicas.kept-"), "{findings}");
    }
}

#[test]
fn rolling_restart_leaves_no_file() {
    let sessions = keys("session", 0..300);
    let mut saving = Saving::start(2, &[IMPATIENT]);
    saving.client(1).set_all(&sessions, "v");
    for number in [1, 2] {
        saving.stop(&[number]);
        saving.resume(&[number]);
        assert_eq!(
            fs::read_dir(saving.file(number).parent().unwrap())
                .unwrap()
                .count(),
            0
        );
    }
    assert_eq!(saving.client(1).existing(&sessions), sessions);
}

#[test]
fn file_outlives_a_forced_start_and_can_be_put_back() {
    let sessions = keys("session", 0..300);
    let mut saving = Saving::start(3, &[&["--stop-delay=20s", "--join-timeout=1s"]]);
    saving.client(1).set_all(&sessions, "v");
    saving.stop(&[1, 2, 3]);

    saving.begin(&[1]);
    assert!(
        saving.cluster[1]
            .log()
            .wait_for("waiting for nodes to return")
    );
    let forced = run(&["force", "--node", &saving.cluster[1].address.to_string()]);
    assert_eq!(forced.stdout, "declared gone: n2, n3", "{}", forced.stderr);
    saving.resume(&[]);
    assert_eq!(saving.client(1).existing(&sessions), [""; 0]);

    saving.stop(&[1]);
    put_back(&saving, &[1]);
    saving.resume(&[1, 2, 3]);
    assert_eq!(saving.client(1).existing(&sessions), sessions);
}

#[test]
fn file_of_a_later_format_is_kept_unchanged() {
    let mut saving = Saving::start(1, &[]);
    saving.stop(&[1]);
    let mut saved = fs::read(saving.file(1)).unwrap();
    saved[b"shoal\0".len()] = 3;
    fs::write(saving.file(1), &saved).unwrap();

    saving.resume(&[1]);
    assert!(finds(
        saving.cluster[1].address,
        "the file has format 3",
        "put back"
    ));
    let files = fs::read_dir(saving.file(1).parent().unwrap()).unwrap();
    assert_eq!(
        Vec::from_iter(files.map(|file| fs::read(file.unwrap().path()).unwrap())),
        [saved]
    );
}
