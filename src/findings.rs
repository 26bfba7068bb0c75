//! Finds what is wrong with a cluster, as a pure function of what its nodes report.
//!
//! Invariant: a problem that only concerns one client, or that passes by itself, is never
//! [critical](Severity::Critical).

use std::collections::{BTreeMap, BTreeSet};

use crate::client::Severity::{self, Critical, Note, Warning};
use crate::client::{Diagnosis, Finding, Loss, Member, Problem};
use crate::security::RENEWAL_DAYS;
use crate::wording;

/// Maximum tolerated clock skew. Skew shifts absolute expiration times, and a large one makes
/// signed requests fail.
const CLOCK_OFFSET_MS_MAX: i64 = 1000;

/// Fewer denials of a command are taken for a mistyped password or a probe. They are only logged.
const DENIALS_MIN: u64 = 5;
/// A command that has not failed for this long has recovered.
const FAILING_MS: u64 = 30_000;
/// The result of a restore is shown for this long.
const RESTORE_MS: u64 = 3_600_000;
/// A node is full from this percentage of its memory on.
const FULL_PERCENT: u64 = 95;
/// A smaller difference between two nodes can be due to the placement of slots.
const UNEVEN_PERCENT: u64 = 30;
/// A hash tag that takes less of a node's memory does not explain why it is full.
const LARGE_TAG_PERCENT: u64 = 5;

/// Returns the findings, the most severe first. `nodes` starts with the report of the node whose
/// `members` these are. `unanswered` has each other member that is not dead, with the reason why
/// its report is missing.
pub(crate) fn examine(
    members: &[Member],
    nodes: &[Diagnosis],
    unanswered: &[(String, String)],
    now_ms: u64,
) -> Vec<Finding> {
    let dead = members.iter().filter(|member| member.status == "unhealthy");
    let mut findings = Vec::from_iter(dead.map(dead_member));
    findings.extend(unanswered.iter().map(|(name, reason)| {
        let problem = format!("cannot get diagnostics from {name}: {reason}");
        let remedy = "check the node's log and its network; `shoal doctor` must reach all nodes, with an API key that has the `operate` right";
        finding(Critical, ("unreachable", name), problem, remedy)
    }));
    findings.extend(find_problems(nodes, now_ms));
    findings.extend(queue_settings(nodes));
    findings.extend(nodes.iter().flat_map(restore));
    findings.extend(nodes.iter().filter_map(kept_files));

    let note = |text| finding(Note, ("note", ""), text, "");
    findings.extend(notes(nodes).into_iter().map(note));
    findings.sort_by_key(|finding| finding.severity);
    findings
}

fn finding(
    severity: Severity,
    (kind, subject): (&str, &str),
    problem: String,
    remedy: &str,
) -> Finding {
    Finding {
        severity,
        kind: kind.into(),
        subject: subject.into(),
        problem,
        remedy: remedy.into(),
    }
}

/// Returns one finding for each setting that a queue needs.
fn queue_settings(nodes: &[Diagnosis]) -> Vec<Finding> {
    let Some(worker) = nodes.iter().find(|node| node.blocking_pops > 0) else {
        return Vec::new();
    };
    let check = |is_missing: fn(&Diagnosis) -> bool, setting, risk, remedy| {
        let node = nodes.iter().find(|node| is_missing(node))?;
        let problem = format!(
            "clients of {} use blocking pops, but {} runs without {setting}: {risk}",
            worker.node_id, node.node_id
        );
        Some(finding(Warning, ("queue", setting), problem, remedy))
    };

    let findings = [
        check(
            |node| node.eviction_policy != "noeviction",
            "--eviction-policy noeviction",
            "a full cache evicts their jobs",
            "set --eviction-policy noeviction on all nodes; see docs/queues.md",
        ),
        check(
            |node| !node.has_data_dir,
            "--data-dir",
            "a restart of all nodes loses their jobs",
            "give each node a --data-dir; see docs/queues.md",
        ),
    ];
    findings.into_iter().flatten().collect()
}

/// Says what has become of the file with which a node has lately started.
fn restore(node: &Diagnosis) -> Vec<Finding> {
    let Some(report) = node
        .restore
        .as_ref()
        .filter(|report| report.age_ms < RESTORE_MS)
    else {
        return Vec::new();
    };
    let name = &node.node_id;
    let warning = |problem, remedy: &str| {
        let remedy = format!("{remedy}; this finding lasts for an hour");
        finding(Warning, ("not_restored", name), problem, &remedy)
    };

    let mut findings = Vec::new();
    if report.restored_slots > 0 {
        let slots = wording::count(report.restored_slots, "slot");
        let text = format!("{name} has restored {slots} {} s ago", report.age_ms / 1000);
        findings.push(finding(Note, ("note", ""), text, ""));
    }
    if let Some(error) = &report.error {
        let unread = report.discarded_slots.get("unread");
        let part = unread.map(|slots| format!(" in {}", wording::count(*slots, "slot")));
        let problem = format!(
            "{name} could not read its saved file{}: {error}",
            part.unwrap_or_default()
        );
        findings.push(match &report.kept_as {
            Some(file) if node.kept_files.contains(file) => {
                let remedy = format!("correct the cause, and put back {file}, which is that file");
                finding(Critical, ("not_restored", name), problem, &remedy)
            }
            Some(_) => warning(problem, "correct the cause before the next start"),
            None => warning(
                problem,
                "check the disk's free space, and that the grace period is long enough to save",
            ),
        });
    }

    for (reason, slots) in &report.discarded_slots {
        let (cause, remedy) = match &**reason {
            "missing_files" => (
                "too few nodes have returned with their files",
                "after an upgrade, start all nodes within --repair-delay",
            ),
            "other_epoch" => (
                "the files of other nodes show that they may have changed",
                "stop all nodes within --stop-delay, and put back no old files",
            ),
            "no_memory" => (
                "the keys that it may not evict do not fit",
                "raise --max-memory",
            ),
            // Each rolling restart has `running_cluster`, and the error explains `unread`.
            _ => continue,
        };
        let slots = wording::count(*slots, "saved slot");
        findings.push(warning(
            format!("{name} has discarded {slots}, because {cause}"),
            remedy,
        ));
    }
    findings
}

/// Says how to put back the files that a start could not use.
fn kept_files(node: &Diagnosis) -> Option<Finding> {
    let oldest = node.kept_files.first()?;
    let problem = format!(
        "{} keeps {} that it could not use in --data-dir: {}",
        node.node_id,
        wording::count(node.kept_files.len() as u64, "saved file"),
        node.kept_files.join(", ")
    );
    let remedy = format!(
        "if keys are missing, and you want those in place of the present ones, stop all nodes, run `mv {oldest} replicas` in that directory \
         and likewise at each node that keeps a file, and start all with the settings that saved them; otherwise delete the files, \
         which take the room of the next save"
    );
    Some(finding(
        Warning,
        ("not_restored", &node.node_id),
        problem,
        &remedy,
    ))
}

/// Returns what is worth knowing, but is normal in development, passes by itself, or may have
/// passed.
fn notes(nodes: &[Diagnosis]) -> Vec<String> {
    let mut notes = Vec::new();
    if nodes[0].ring_members == 2 {
        notes.push("two nodes stop serving while either is unreachable; run three".into());
    }
    if nodes.len() > 1 && nodes[0].zones == 1 {
        notes.push("all nodes are in one zone, so its loss would lose every key".into());
    }

    for node in nodes.iter().filter(|node| node.joining.is_none()) {
        let name = &node.node_id;
        if !node.not_ready.is_empty() {
            notes.push(format!(
                "{name} is not ready, so stop no other node: {}",
                node.not_ready.join("; ")
            ));
        }
    }

    if let Some((name, us)) = nodes
        .iter()
        .filter_map(|node| node.slowest_command.as_ref())
        .max_by_key(|(_, us)| us)
    {
        let duration = wording::duration(*us as f64 / 1e6);
        notes.push(format!(
            "{} has taken {duration}; see `shoal slowlog`",
            wording::command("redis", name)
        ));
    }
    notes
}

/// Returns one finding for each command and error code that clients have got.
fn client_errors(nodes: &[Diagnosis]) -> Vec<Finding> {
    let mut grouped: BTreeMap<_, Vec<(&str, &Problem)>> = BTreeMap::new();
    for node in nodes {
        for problem in &node.problems {
            grouped
                .entry((&problem.code, &problem.command))
                .or_default()
                .push((&node.node_id, problem));
        }
    }

    let describe = |group: Vec<(&str, &Problem)>| {
        let (_, latest) = group.iter().min_by_key(|(_, problem)| problem.age_ms)?;
        let Problem {
            cause,
            command,
            code,
            message,
            client,
            api_key,
            age_ms,
            ..
        } = latest;

        let name = (command != "other").then(|| wording::command("redis", command));
        let command = name.as_deref().unwrap_or("a command");
        let what = match &**cause {
            "closed" => "a client was disconnected".into(),
            "failed" | "unready" => format!("{command} failed with {code}"),
            _ => format!("{command} was {cause} with {code}"),
        };

        let count = group.iter().map(|(_, problem)| problem.count).sum();
        if cause == "denied" && count < DENIALS_MIN {
            return None;
        }

        let times = wording::count(count, "time");
        let names = Vec::from_iter(group.iter().map(|(name, _)| *name)).join(", ");
        let client = client
            .as_ref()
            .map(|address| format!(" for {address}"))
            .unwrap_or_default();
        let api_key = api_key
            .as_ref()
            .map(|name| format!(" (API key {name})"))
            .unwrap_or_default();
        let problem = format!(
            "{what} {times} on {names}, last {} s ago{client}{api_key}: {message}",
            age_ms / 1000
        );
        let is_failing = cause == "failed" && *age_ms < FAILING_MS;
        let severity = if is_failing { Critical } else { Warning };
        let about = (&**cause, name.as_deref().unwrap_or_default());
        Some(finding(severity, about, problem, remedy_for_error(latest)))
    };

    grouped.into_values().filter_map(describe).collect()
}

fn remedy_for_error(problem: &Problem) -> &'static str {
    match (&*problem.cause, &*problem.code) {
        (_, "OOM" | "out_of_memory") => {
            "keys that may not be evicted fill the memory (`shoal memory`); delete some, give them a TTL, add memory, or use --eviction-policy allkeys-lru"
        }
        (_, "TOOLARGE" | "too_large") => {
            "send less at once, or raise the limit that the error names"
        }
        ("refused", _) => {
            "turn off the feature in the application, or keep it on Redis; docs/compatibility.md lists the commands"
        }
        ("denied", _) => {
            "give the client a current API key with the rights and prefixes that it needs"
        }
        ("unready", _) => {
            "the node was starting or lacked the quorum; send clients only to nodes that pass the health check"
        }
        ("closed", _) => {
            "if this recurs, raise the limit that the reason names, or find the client with CLIENT LIST"
        }
        _ => {
            "if this recurs, fix the other problems first; then check `shoal slowlog` and the limit that the error names"
        }
    }
}

fn dead_member(member: &Member) -> Finding {
    finding(
        Critical,
        ("dead", &member.node_id),
        format!("{} at {} is dead", member.node_id, member.address),
        "restart the node; if it is already running, check its log and its connectivity to the other nodes",
    )
}

/// Returns one finding for each cause of lost keys.
fn losses(nodes: &[Diagnosis]) -> Vec<Finding> {
    // Several nodes know of each loss, and one may have missed a part of it.
    let mut by_cause: BTreeMap<&str, BTreeMap<&str, &Loss>> = BTreeMap::new();
    for loss in nodes.iter().flat_map(|node| &node.losses) {
        let by_node = by_cause.entry(&loss.cause).or_default();
        let largest = by_node.entry(&loss.node_id).or_insert(loss);
        if loss.slots > largest.slots {
            *largest = loss;
        }
    }

    let mut findings = Vec::new();
    for (cause, by_node) in by_cause {
        let age_s = by_node.values().map(|loss| loss.age_ms / 1000).min();
        let places = by_node
            .values()
            .map(|loss| format!("{} on {}", wording::count(loss.slots, "slot"), loss.node_id));
        let share = nodes.iter().map(|node| node.lost_percent).reduce(f64::max);
        let keys = match share.filter(|_| cause == "replicas") {
            Some(percent) => format!("{percent}% of the keys"),
            None => "keys".into(),
        };

        let problem = format!(
            "{keys} were lost {} s ago, because {}: {}",
            age_s.unwrap_or_default(),
            wording::loss(cause),
            Vec::from_iter(places).join(", ")
        );
        let remedy = "sessions and locks may be gone; stop one node at a time, or raise --copies; this finding lasts for an hour";
        findings.push(finding(Critical, ("lost_keys", ""), problem, remedy));
    }
    findings
}

fn waiting_repair(node: &Diagnosis) -> Option<Finding> {
    let (severity, slots, remedy) = if node.repair_stopped_slots > 0 {
        let remedy = format!(
            "restart the missing node, add one, or delete keys; until then, those slots lack a replica, because repair leaves an eighth of the memory to writes under --eviction-policy {}",
            node.eviction_policy
        );
        (Critical, node.repair_stopped_slots, remedy)
    } else {
        let remedy = "restart the missing node or add one; otherwise, repair goes on after --repair-delay, or at \
                      once after POST /admin/cluster/rebalance, and evicts what --eviction-policy allows";
        (Warning, node.repair_waiting_slots, remedy.into())
    };

    let name = &node.node_id;
    let count = wording::count(slots, "slot");
    let problem = format!("{name} has no free memory to repair {count}");
    (slots > 0).then(|| finding(severity, ("memory", name), problem, &remedy))
}

fn uneven_memory(node: &Diagnosis, nodes: &[Diagnosis]) -> Option<Finding> {
    let settled = nodes
        .iter()
        .filter(|other| other.not_ready.is_empty() && !node.excluded.contains(&other.node_id));
    let emptiest = settled.min_by_key(|other| other.used_percent)?;
    if node.used_percent < FULL_PERCENT.max(emptiest.used_percent + UNEVEN_PERCENT) {
        return None;
    }

    let problem = format!(
        "{} is full, but {} uses only {}% of its memory",
        node.node_id, emptiest.node_id, emptiest.used_percent
    );
    let (problem, remedy) = match &node.largest_tag {
        Some((tag, percent @ LARGE_TAG_PERCENT..)) => (
            format!(
                "{problem}: the hash tag or key {{{tag}}} takes {percent}% of {}",
                node.node_id
            ),
            "remove the tag from the keys; transactions and scripts do not need it",
        ),
        _ => (
            problem,
            "if this persists, look for a large key or hash tag with `shoal doctor`, and give all nodes the same --max-memory",
        ),
    };
    Some(finding(Warning, ("memory", &node.node_id), problem, remedy))
}

/// Finds all problems in the diagnostics that the nodes reported.
fn find_problems(nodes: &[Diagnosis], now_ms: u64) -> Vec<Finding> {
    let mut findings = losses(nodes);
    let mut report = |severity, about: (&str, &str), problem, remedy: &str| {
        findings.push(finding(severity, about, problem, remedy));
    };

    for node in nodes {
        let name = &node.node_id;
        if let Some(reason) = &node.joining {
            report(
                Critical,
                ("not_joined", name),
                format!("{name} has not joined: {reason}"),
                remedy_for(reason),
            );
        } else if let Some(reason) = &node.incompatible {
            report(
                Critical,
                ("not_joined", name),
                format!("{name} is incompatible with a node listed in --join: {reason}"),
                remedy_for(reason),
            );
        } else if let Some(reason) = &node.alone {
            report(
                Critical,
                ("not_joined", name),
                format!("{name} has no peers although --join is set: {reason}"),
                remedy_for(reason),
            );
        }

        if let Some(error) = &node.reload_error {
            report(
                Critical,
                ("configuration", name),
                format!(
                    "{name} failed to reload its configuration, and cannot restart with it: {error}"
                ),
                "fix the file, then run `shoal reload`; until then, the node keeps its previous configuration",
            );
        }

        if let Some(reason) = node.no_quorum.as_ref().filter(|_| node.joining.is_none()) {
            report(
                Critical,
                ("no_quorum", name),
                format!("{name} refuses its clients: {reason}"),
                "fix the network or restart the missing nodes; if they are gone for good, run `shoal force` at one node, and lower --quorum if it is set",
            );
        }

        for fault in &node.faults {
            report(
                Critical,
                ("unreachable", &fault.node_id),
                format!(
                    "communication problem between {name} and {}: {}",
                    fault.node_id, fault.reason
                ),
                remedy_for(&fault.reason),
            );
        }

        for (member, offset_ms) in &node.clock_offsets_ms {
            // If A is ahead of B, then B is behind A. Ignore negative offsets to report each pair
            // once.
            if *offset_ms > CLOCK_OFFSET_MS_MAX {
                let skew_s = *offset_ms as f64 / 1000.0;
                report(
                    Critical,
                    ("clock", name),
                    format!("clock skew: {member} is {skew_s:.1} s ahead of {name}"),
                    CLOCK_SKEW_REMEDY,
                );
            }
        }

        if let Some(days) = node
            .certificate_expiry_ms
            .map(|at| days_until(at, now_ms))
            .filter(|days| *days < RENEWAL_DAYS)
        {
            report(
                Critical,
                ("certificate", name),
                format!("the certificate or CA certificate of {name} expires in {days} day(s)"),
                "renew the certificate; see docs/security.md for how to rotate certificates without downtime",
            );
        }

        if let Some(max) = node
            .open_files
            .max
            .filter(|max| *max < node.open_files.wanted)
        {
            let problem = format!(
                "{name} has an open file limit of {max} but needs {}",
                node.open_files.wanted
            );
            report(
                Critical,
                ("configuration", name),
                problem,
                "raise the limit (ulimit -n, or LimitNOFILE= in the systemd unit), or lower --max-connections",
            );
        }

        if let Some(max) = node.memory.max.filter(|max| *max < node.memory.wanted) {
            let [wanted, max] = [node.memory.wanted, max].map(|bytes| bytes >> 20);
            let problem =
                format!("{name} may use up to {wanted}MiB of memory but is limited to {max}MiB");
            report(
                Critical,
                ("configuration", name),
                problem,
                "raise the memory limit of the container or systemd unit, or lower --max-memory",
            );
        }
    }

    for name in BTreeSet::from_iter(nodes.iter().flat_map(|node| &node.excluded)) {
        report(
            Critical,
            ("excluded", name),
            format!(
                "{name} is excluded from the ring and owns no slots, because it is slow or unreachable"
            ),
            "check its CPU limit, its host's load and its network; it returns by itself once it responds in time",
        );
    }

    let awaited = BTreeSet::from_iter(nodes.iter().flat_map(|node| &node.awaited));
    if !awaited.is_empty() {
        report(
            Critical,
            ("awaited", ""),
            format!(
                "some keys are unavailable, because their only replicas are on {}",
                wording::names(awaited)
            ),
            "restart those nodes; if they are gone for good, run `shoal force`, which loses the keys",
        );
    }

    if let Some((node, error)) = nodes
        .iter()
        .find_map(|node| Some((&node.node_id, node.lifeline_error.as_ref()?)))
    {
        report(
            Warning,
            ("lifeline", node),
            format!("{node} cannot tell a killed node from an unreachable one: {error}"),
            "let the nodes connect to each other directly; until then, a failover takes 600 ms, and the cluster stops if half of the nodes are killed",
        );
    }

    if let Some(node) = nodes
        .iter()
        .find(|node| node.zones > 1 && node.copies > 1 && node.single_zone_slots > 0)
    {
        report(
            Warning,
            ("zones", ""),
            format!(
                "{} slots have all replicas in one zone, because the zones are uneven",
                node.single_zone_slots
            ),
            "run about the same number of nodes in each zone; `shoal nodes` lists the zones",
        );
    }

    for (severity, problem, setting, remedy) in MUST_MATCH {
        let mut nodes_by_value: BTreeMap<String, Vec<&str>> = BTreeMap::new();
        for node in nodes {
            nodes_by_value
                .entry(setting(node))
                .or_default()
                .push(&node.node_id);
        }
        if nodes_by_value.len() > 1 {
            let groups = nodes_by_value
                .iter()
                .map(|(value, nodes)| format!("{value} on {}", nodes.join(", ")));
            report(
                severity,
                ("configuration", ""),
                format!("{problem}: {}", groups.collect::<Vec<_>>().join("; ")),
                remedy,
            );
        }
    }

    findings.extend(nodes.iter().filter_map(waiting_repair));
    findings.extend(nodes.iter().filter_map(|node| uneven_memory(node, nodes)));
    findings.extend(client_errors(nodes));
    findings
}

/// Whole days from `now_ms` until `at_ms`; negative if `at_ms` is in the past.
fn days_until(at_ms: u64, now_ms: u64) -> i64 {
    (at_ms as i64 - now_ms as i64).div_euclid(24 * 3600 * 1000)
}

const CLOCK_SKEW_REMEDY: &str = "synchronize the clocks of all hosts with NTP";

type Setting = fn(&Diagnosis) -> String;

/// The settings that must match on all nodes. Each tuple is (severity, problem, getter, suggested
/// fix).
const MUST_MATCH: [(Severity, &str, Setting, &str); 7] = [
    (
        Warning,
        "eviction policy mismatch",
        |node| node.eviction_policy.clone(),
        "use the same --eviction-policy on all nodes; until then, all apply the strictest",
    ),
    (
        Critical,
        "quorum mismatch",
        |node| node.quorum.to_string(),
        "use the same --quorum on all nodes",
    ),
    (
        Critical,
        "maximum value size mismatch",
        |node| format!("{} bytes", node.max_value_size),
        "use the same --max-value-size on all nodes",
    ),
    (
        Critical,
        "cluster secret mismatch",
        |node| {
            if node.secrets.is_empty() {
                "none".into()
            } else {
                node.secrets.join(",")
            }
        },
        "use the same cluster secret file on all nodes",
    ),
    (
        Critical,
        "access policy mismatch",
        |node| node.open_to.clone(),
        "use the same --api-keys-file, --anonymous-clients, --insecure and --tls-client-ca on all nodes",
    ),
    (
        Warning,
        "version mismatch",
        |node| node.version.clone(),
        "upgrade all nodes to the same version",
    ),
    (
        Warning,
        "ring mismatch",
        |node| node.ring.clone(),
        "if this persists for more than a few seconds, check the network between these nodes",
    ),
];

/// Suggests a fix by searching a node's error message for known keywords. The first match wins.
fn remedy_for(reason: &str) -> &'static str {
    let remedies = [
        (
            "--repair-delay",
            "start the missing nodes in that time, or the cache starts empty and keeps its files",
        ),
        (
            wording::START_OR_FORCE,
            "check that those nodes run and are reachable; `shoal force` ends the wait",
        ),
        (
            "to be admitted",
            "if this lasts, run `shoal doctor` at that member, which names the nodes for which it waits",
        ),
        (
            "their seeds",
            "if this lasts, start the seeds that its peers name, or run `shoal force` at those peers",
        ),
        ("saved", "wait until all nodes have loaded their files"),
        ("--copies", "use the same --copies on all nodes"),
        (
            "MTU",
            "lower the MTU of the nodes' network interfaces to the path MTU, or allow ICMP",
        ),
        (
            "certificate",
            "renew the certificates, or use the same --tls-ca on all nodes",
        ),
        ("clock", CLOCK_SKEW_REMEDY),
        ("UDP", "allow UDP on the --listen port in both directions"),
        ("secret", "use the same cluster secret file on all nodes"),
        (
            "cannot be resolved",
            "check the host names in --join and the DNS configuration",
        ),
        ("duplicate node ID", "give each node a unique --id"),
        (
            "cannot reach this node",
            "set --advertise to an address that the other nodes can reach",
        ),
        (
            "quorum",
            "start more nodes, and check that --join points to them",
        ),
    ];

    let matched = remedies
        .iter()
        .find(|(keyword, _)| reason.contains(keyword));
    let fallback = "allow TCP and UDP on the --listen port, and check --join and --advertise";
    matched.map_or(fallback, |(_, remedy)| remedy)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn node(name: &str) -> serde_json::Value {
        json!({
            "node_id": name, "version": "1.0.0", "joining": null, "alone": null, "quorum": 0, "ring_members": 2, "ring": "00ff", "copies": 2, "max_value_size": 1,
            "secrets": ["a"], "open_to": "everyone", "certificate_expiry_ms": null, "clock_offsets_ms": {}, "faults": [], "open_files": {"wanted": 10, "max": 10},
            "memory": {"wanted": 10, "max": 10}, "zones": 2, "single_zone_slots": 0,
            "excluded": [], "not_ready": [], "problems": [], "repair_waiting_slots": 0, "repair_stopped_slots": 0, "kept_files": [],
        })
    }

    /// Returns the problems found in a two-node cluster whose second node has `field` set to
    /// `value`.
    fn problems_with(field: &str, value: serde_json::Value) -> Vec<String> {
        let mut modified = node("b");
        modified[field] = value;
        let nodes: Vec<Diagnosis> = serde_json::from_value(json!([node("a"), modified])).unwrap();
        find_problems(&nodes, 0)
            .into_iter()
            .map(|finding| finding.problem)
            .collect()
    }

    #[test]
    fn healthy_cluster_has_no_findings() {
        assert_eq!(problems_with("copies", json!(2)), Vec::<String>::new());
    }

    #[test]
    fn denials_are_a_problem_only_if_they_recur() {
        let denied = |count| json!([{"cause": "denied", "command": "auth", "code": "WRONGPASS", "message": "", "count": count, "age_ms": 0}]);
        assert_eq!(
            [1, 5].map(|count| problems_with("problems", denied(count)).len()),
            [0, 1]
        );
    }

    #[test]
    fn failure_that_has_ended_is_a_warning() {
        let severity = |age_ms: u64| {
            let mut node = node("a");
            node["problems"] = json!([{"cause": "failed", "command": "set", "code": "TRYAGAIN", "message": "", "count": 9, "age_ms": age_ms}]);
            client_errors(&[serde_json::from_value(node).unwrap()])[0].severity
        };
        assert_eq!([1000, 60_000].map(severity), [Critical, Warning]);
    }

    #[test]
    fn each_problem_is_reported_once() {
        for (field, value, problem) in [
            (
                "secrets",
                json!(["b", "a"]),
                "cluster secret mismatch: a on a; b,a on b",
            ),
            (
                "certificate_expiry_ms",
                json!(86_400_001),
                "the certificate or CA certificate of b expires in 1 day(s)",
            ),
            (
                "open_to",
                json!("clients"),
                "access policy mismatch: clients on b; everyone on a",
            ),
            (
                "version",
                json!("1.1.0"),
                "version mismatch: 1.0.0 on a; 1.1.0 on b",
            ),
            (
                "clock_offsets_ms",
                json!({"a": 20_000}),
                "clock skew: a is 20.0 s ahead of b",
            ),
            (
                "open_files",
                json!({"wanted": 10, "max": 9}),
                "b has an open file limit of 9 but needs 10",
            ),
            (
                "memory",
                json!({"wanted": 9 << 20, "max": 8 << 20}),
                "b may use up to 9MiB of memory but is limited to 8MiB",
            ),
            (
                "joining",
                json!("duplicate node ID"),
                "b has not joined: duplicate node ID",
            ),
            (
                "alone",
                json!("nothing listens"),
                "b has no peers although --join is set: nothing listens",
            ),
            (
                "incompatible",
                json!("--copies"),
                "b is incompatible with a node listed in --join: --copies",
            ),
            (
                "repair_waiting_slots",
                json!(7),
                "b has no free memory to repair 7 slots",
            ),
            (
                "repair_stopped_slots",
                json!(7),
                "b has no free memory to repair 7 slots",
            ),
            (
                "awaited",
                json!(["c", "d"]),
                "some keys are unavailable, because their only replicas are on c, d",
            ),
            (
                "lifeline_error",
                json!("NAT"),
                "b cannot tell a killed node from an unreachable one: NAT",
            ),
            ("quorum", json!(2), "quorum mismatch: 0 on a; 2 on b"),
        ] {
            assert_eq!(problems_with(field, value), [problem]);
        }

        assert_eq!(
            problems_with("clock_offsets_ms", json!({"a": -20_000})),
            Vec::<String>::new(),
            "a negative offset is reported by the other node"
        );
    }
}
