//! `shoal doctor` finds each fault, and says how to mend it.

use std::net::SocketAddr;

use crate::cluster::Cluster;
use crate::files::{Folder, secret};
use crate::namespace;
use crate::needs::Need::{OpenFiles, Tool};
use crate::needs::lacks;
use crate::node::Node;
use crate::process::{PATIENCE, binary, poll, run};
use crate::proxy::bind_both;
use crate::tls::{self, Authority};

/// Whether the doctor finds this, and recommends that, at a node.
pub(crate) fn finds(node: SocketAddr, what: &str, remedy: &str) -> bool {
    let ended = run(&["doctor", "--node", &node.to_string()]);
    let is_found = ended.output.contains(what) && ended.output.contains(remedy);
    if !is_found {
        eprintln!("{}{}", ended.output, ended.errors);
    }
    is_found && ended.code == 1
}

#[test]
fn nothing_is_found_in_a_healthy_cluster() {
    // A node that may open fewer is a finding.
    if lacks(&[OpenFiles(8704)]) {
        return;
    }
    let cluster = Cluster::start(3);
    let ended = run(&["doctor", "--node", &cluster[2].address.to_string()]);
    assert_eq!((ended.code, &*ended.output), (0, "nothing is wrong with n2, n1, n3"), "{}", ended.errors);
}

#[test]
fn settings_that_differ_and_limits_that_are_too_low_are_found() {
    if lacks(&[Tool("prlimit")]) {
        return;
    }
    let mut cluster = Cluster::start(1);
    cluster.add(&["--max-value-size", "1KiB"]);
    let seed = cluster[1].address.to_string();
    let few = ["prlimit", "--nofile=600:600", &binary()];
    cluster.admit(Node::start_by(&few, "n3", bind_both().2, &["--join", &seed]));
    let found = |what: &str, remedy: &str| poll(PATIENCE, || finds(cluster[1].address, what, remedy));
    assert!(found(
        "different longest values: 1024 bytes at n2; 8388608 bytes at n1, n3",
        "the same --max-value-size"
    ));
    assert!(found("n3 may open 600 files, and wants 8704", "raise the limit"));
}

#[test]
fn a_node_that_stays_outside_is_told_why() {
    let folder = Folder::new();
    let (ours, theirs) = (folder.write("ours", &secret()), folder.write("theirs", &secret()));
    let member = Node::start("n1", &["--cluster-secret-file", &ours]);
    let seed = member.address.to_string();
    let stranger = Node::start("n2", &["--join", &seed, "--cluster-secret-file", &theirs]);
    assert!(poll(PATIENCE, || finds(stranger.address, "has not joined: ", "the same file of secrets")));
    let nowhere = bind_both().2.to_string();
    let flags = ["--join", &seed, "--cluster-secret-file", &ours, "--advertise", &nowhere];
    let astray = Node::start_at("n3", bind_both().2, &flags);
    assert!(poll(PATIENCE, || finds(astray.address, "has not joined: ", "--advertise")));
}

#[test]
fn a_node_that_is_alone_although_it_has_join_addresses_is_found() {
    let node = Node::start("n1", &["--join", &bind_both().2.to_string(), "--join-timeout", "1s"]);
    assert!(poll(PATIENCE, || node.is_healthy()), "{}", node.log().tail(8));
    assert!(finds(node.address, "n1 is alone although it has --join: nothing listens", "check --join"));
}

#[test]
fn closed_udp_is_found_at_a_member() {
    if !namespace::is_inside("doctor::closed_udp_is_found_at_a_member") {
        return;
    }
    let cluster = Cluster::start(3);
    namespace::close_udp_to(cluster[3].address);
    let found = || finds(cluster[3].address, "UDP", "let UDP pass on the port");
    assert!(poll(PATIENCE, found));
}

#[test]
fn a_certificate_that_others_refuse_is_not_called_a_firewall() {
    let (folder, its_folder, ours) = (Folder::new(), Folder::new(), Authority::new("ours"));
    let (client, secret) = (ours.client(None), secret());
    let flags = |folder: &Folder| {
        let mut flags = ours.equip(folder);
        flags.extend(["--cluster-secret-file".into(), folder.write("secret", &secret)]);
        flags
    };
    let mut nodes = tls::start(2, &flags(&folder), &client);
    let join = format!("--join={}", nodes[0].address);
    nodes.push(Node::start("n3", &[&tls::strs(&flags(&its_folder))[..], &[&join]].concat()));
    assert!(poll(PATIENCE, || tls::members(&nodes[1], &client) == Some(3)));
    let (cert, key) = Authority::new("theirs").issue(&["127.0.0.1", "localhost"]);
    its_folder.write("cert", &cert);
    its_folder.write("key", &key);
    tls::reload(&mut nodes[2..]);
    // Open links keep the old certificate, so another node has to connect anew.
    nodes[1].restart();
    let (node, ca) = (nodes[1].address.to_string(), folder.path("ca"));
    let doctor = ["doctor", "--node", &node, "--tls-ca", ca.to_str().expect("a path")];
    let mut found = String::new();
    let is_found = poll(PATIENCE, || {
        let ended = run(&doctor);
        found = ended.output + &ended.errors;
        found.contains("certificate: UnknownIssuer")
    });
    assert!(is_found && !found.contains("firewall"), "{found}");
}
