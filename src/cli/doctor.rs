//! `shoal doctor`: asks every node what is wrong, compares their settings, and says how to mend it.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use super::{Failure, Target, output};
use crate::client::{Diagnosis, Member, NodeClient};
use crate::security::RENEWAL_DAYS;

/// Clocks further apart are a fault: a later write could give way to an earlier one.
const CLOCK_OFFSET_MS_MAX: i64 = 1000;

/// Something that is wrong, and what to do about it.
#[derive(Debug, PartialEq, Eq)]
struct Finding {
    what: String,
    remedy: String,
}

pub(super) async fn run(target: &Target) -> Result<(), Failure> {
    let client = target.client().await?;
    let (first, cluster) = (client.diagnose().await?, client.cluster().await?);
    let mut findings = Vec::new();
    let others = cluster.cluster_status.nodes.iter().filter(|member| member.node_id != cluster.current_node);
    let mut nodes = vec![first];
    for member in others {
        if member.status == "unhealthy" {
            findings.push(dead(member));
            continue;
        }
        match NodeClient::new(&member.address, &target.access()?).diagnose().await {
            Ok(diagnosis) => nodes.push(diagnosis),
            Err(error) => findings.push(Finding {
                what: format!("{} does not answer this command: {error}", member.node_id),
                remedy: "run the command where all nodes can be reached, with an API key that may operate the cluster".into(),
            }),
        }
    }
    findings.extend(examine(&nodes, jiff::Timestamp::now().as_millisecond() as u64));
    let names: Vec<_> = nodes.iter().map(|node| &*node.node_id).collect();
    if findings.is_empty() {
        return output::line(&format!("nothing is wrong with {}", names.join(", "))).await;
    }
    let mut text = String::new();
    for Finding { what, remedy } in &findings {
        // Writing to a string does not fail.
        let _ = writeln!(text, "{what}\n  -> {remedy}");
    }
    output::write(text).await?;
    Err(Failure::Refused(format!("{} faults were found; {} answered", findings.len(), names.join(", "))))
}

fn dead(member: &Member) -> Finding {
    Finding {
        what: format!("{} at {} is dead", member.node_id, member.address),
        remedy: "start it again; if it runs, look at its log, and at the network between it and the others"
            .into(),
    }
}

/// Everything that is wrong according to the nodes themselves.
fn examine(nodes: &[Diagnosis], now_ms: u64) -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut find = |what: String, remedy: &str| findings.push(Finding { what, remedy: remedy.into() });
    for node in nodes {
        let name = &node.node_id;
        if let Some(reason) = &node.joining {
            find(format!("{name} has not joined: {reason}"), remedy_of(reason));
        } else if let Some(reason) = &node.incompatible {
            find(format!("{name} cannot share a cluster with a node in --join: {reason}"), remedy_of(reason));
        } else if let Some(reason) = &node.alone {
            find(format!("{name} is alone although it has --join: {reason}"), remedy_of(reason));
        }
        if node.ring_members < node.quorum {
            find(
                format!(
                    "{name} is below quorum: its ring has {} of {} members",
                    node.ring_members, node.quorum
                ),
                "start the missing nodes or repair the network; if they are gone for good, lower the quorum",
            );
        }
        for fault in &node.faults {
            find(format!("{name} and {}: {}", fault.node_id, fault.reason), remedy_of(&fault.reason));
        }
        for (member, offset_ms) in &node.clock_offsets_ms {
            // Each pair of nodes is named once.
            if *offset_ms > CLOCK_OFFSET_MS_MAX {
                let apart = *offset_ms as f64 / 1000.0;
                find(format!("the clock of {member} is {apart:.1} s ahead of that of {name}"), CLOCKS);
            }
        }
        if let Some(days) =
            node.certificate_expiry_ms.map(|at| days_until(at, now_ms)).filter(|days| *days < RENEWAL_DAYS)
        {
            find(
                format!("the certificate of {name} or its authority expires in {days} days"),
                "renew it: docs/security.md says how, without failing a request",
            );
        }
        if let Some(max) = node.open_files.max.filter(|max| *max < node.open_files.wanted) {
            let what = format!("{name} may open {max} files, and wants {}", node.open_files.wanted);
            find(what, "raise the limit (ulimit -n, LimitNOFILE= in a unit), or lower --max-connections");
        }
        if let Some(max) = node.memory.max.filter(|max| *max < node.memory.wanted) {
            let [wanted, max] = [node.memory.wanted, max].map(|bytes| bytes >> 20);
            let what = format!("{name} may grow to {wanted}MiB, and the system gives it {max}MiB");
            find(
                what,
                "raise the limit of the container or unit, or start the node with a lower --max-memory",
            );
        }
    }
    let members = nodes.iter().map(|node| node.ring_members).max().unwrap_or_default();
    if let Some(quorum) =
        nodes.iter().map(|node| node.quorum).find(|quorum| (1..=members / 2).contains(quorum))
    {
        find(
            format!(
                "both sides of a partition could reach the quorum of {quorum}: the cluster has {members} members"
            ),
            &format!("set --quorum to a majority, {}", members / 2 + 1),
        );
    }
    for (what, setting, remedy) in COMPARED {
        let mut found: BTreeMap<String, Vec<&str>> = BTreeMap::new();
        nodes.iter().for_each(|node| found.entry(setting(node)).or_default().push(&node.node_id));
        if found.len() > 1 {
            let each = found.iter().map(|(value, nodes)| format!("{value} at {}", nodes.join(", ")));
            find(format!("{what}: {}", each.collect::<Vec<_>>().join("; ")), remedy);
        }
    }
    findings
}

/// Whole days, negative once it is over.
fn days_until(at_ms: u64, now_ms: u64) -> i64 {
    (at_ms as i64 - now_ms as i64).div_euclid(24 * 3600 * 1000)
}

const CLOCKS: &str = "set the clocks by NTP on all machines";

type Setting = fn(&Diagnosis) -> String;

/// What has to be the same at all nodes.
const COMPARED: [(&str, Setting, &str); 6] = [
    ("different quorums", |node| node.quorum.to_string(), "give all nodes the same --quorum"),
    (
        "different longest values",
        |node| format!("{} bytes", node.max_value_size),
        "start all nodes with the same --max-value-size",
    ),
    (
        "different secrets",
        |node| if node.secrets.is_empty() { "none".into() } else { node.secrets.join(",") },
        "give all nodes the same file of secrets",
    ),
    (
        "open to different callers",
        |node| node.open_to.clone(),
        "start all nodes with the same --api-keys-file, --anonymous-clients, --insecure and --tls-client-ca",
    ),
    ("different versions", |node| node.version.clone(), "finish the upgrade"),
    (
        "different rings",
        |node| node.ring.clone(),
        "if that lasts for more than some seconds, look at the network between these nodes",
    ),
];

/// What to do about a reason that a node gives.
fn remedy_of(reason: &str) -> &'static str {
    let remedies = [
        ("--copies", "start all nodes with the same --copies"),
        ("MTU", "lower the MTU of the nodes' network interfaces to that of the path, or let ICMP pass"),
        ("certificate", "renew the certificates, or give all nodes the same --tls-ca"),
        ("clock", CLOCKS),
        ("UDP", "let UDP pass on the port of the nodes, in both directions"),
        ("secret", "give all nodes the same file of secrets"),
        ("cannot be resolved", "check the names in --join, and DNS"),
        ("name", "give each node a name of its own with --id"),
        ("does not reach", "have --advertise name an address at which the other nodes reach this one"),
        ("quorum", "start more nodes, and check that --join leads to them"),
    ];
    let known = remedies.iter().find(|(word, _)| reason.contains(word));
    known.map_or(
        "let TCP and UDP pass on the port of the nodes, and check --join and --advertise",
        |(_, remedy)| remedy,
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn node(name: &str) -> serde_json::Value {
        json!({
            "node_id": name, "version": "1.0.0", "joining": null, "alone": null, "quorum": 0, "ring_members": 2, "ring": "00ff", "copies": 2, "max_value_size": 1,
            "secrets": ["a"], "open_to": "everyone", "certificate_expiry_ms": null, "clock_offsets_ms": {}, "faults": [], "open_files": {"wanted": 10, "max": 10},
            "memory": {"wanted": 10, "max": 10},
        })
    }

    /// What is found if the second of two nodes has this field.
    fn found(field: &str, value: serde_json::Value) -> Vec<String> {
        let mut odd = node("b");
        odd[field] = value;
        let nodes: Vec<Diagnosis> = serde_json::from_value(json!([node("a"), odd])).unwrap();
        examine(&nodes, 0).into_iter().map(|finding| finding.what).collect()
    }

    #[test]
    fn nothing_is_found_where_nothing_is_wrong() {
        assert_eq!(found("copies", json!(2)), Vec::<String>::new());
    }

    #[test]
    fn a_quorum_must_be_reached_and_be_a_majority() {
        let found = |members: usize, quorum: usize| {
            let mut node = node("a");
            (node["ring_members"], node["quorum"]) = (json!(members), json!(quorum));
            let findings = examine(&[serde_json::from_value(node).unwrap()], 0);
            findings.into_iter().map(|finding| finding.what).collect::<String>()
        };
        assert_eq!([found(3, 2), found(2, 2), found(4, 0)], ["", "", ""]);
        assert_eq!(found(1, 2), "a is below quorum: its ring has 1 of 2 members");
        assert!(found(4, 2).starts_with("both sides of a partition could reach the quorum of 2"));
    }

    #[test]
    fn each_fault_is_found_once() {
        for (field, value, what) in [
            ("secrets", json!(["b", "a"]), "different secrets: a at a; b,a at b"),
            (
                "certificate_expiry_ms",
                json!(86_400_001),
                "the certificate of b or its authority expires in 1 days",
            ),
            ("open_to", json!("clients"), "open to different callers: clients at b; everyone at a"),
            ("version", json!("1.1.0"), "different versions: 1.0.0 at a; 1.1.0 at b"),
            ("clock_offsets_ms", json!({"a": 20_000}), "the clock of a is 20.0 s ahead of that of b"),
            ("open_files", json!({"wanted": 10, "max": 9}), "b may open 9 files, and wants 10"),
            (
                "memory",
                json!({"wanted": 9 << 20, "max": 8 << 20}),
                "b may grow to 9MiB, and the system gives it 8MiB",
            ),
            ("joining", json!("its name is taken"), "b has not joined: its name is taken"),
            ("alone", json!("nothing listens"), "b is alone although it has --join: nothing listens"),
            ("incompatible", json!("--copies"), "b cannot share a cluster with a node in --join: --copies"),
            ("quorum", json!(2), "different quorums: 0 at a; 2 at b"),
        ] {
            assert_eq!(found(field, value), [what]);
        }
        assert_eq!(found("clock_offsets_ms", json!({"a": -20_000})), Vec::<String>::new(), "a says it, too");
    }
}
