//! `shoal doctor`: collects diagnostics from every node, and prints the [findings](crate::findings).
//!
//! It connects to each node itself, so it also examines those that the others cannot reach.

use std::fmt::Write as _;

use super::{Failure, Target, output};
use crate::client::{Finding, NodeClient, Severity};
use crate::findings::examine;

pub(super) async fn run(target: &Target) -> Result<(), Failure> {
    let client = target.client().await?;
    let (first, cluster) = (client.diagnose().await?, client.cluster().await?);
    let members = &cluster.cluster_status.nodes;

    let mut nodes = vec![first];
    let mut unanswered = Vec::new();
    for member in members {
        if member.node_id == cluster.current_node || member.status == "unhealthy" {
            continue;
        }
        match NodeClient::new(&member.address, &target.access()?)
            .diagnose()
            .await
        {
            Ok(diagnosis) => nodes.push(diagnosis),
            Err(error) => unanswered.push((member.node_id.clone(), error.to_string())),
        }
    }

    let now_ms = jiff::Timestamp::now().as_millisecond() as u64;
    let findings = examine(members, &nodes, &unanswered, now_ms);
    let names = Vec::from_iter(nodes.iter().map(|node| &*node.node_id)).join(", ");
    output::write(describe(&findings, &names)).await?;

    let is_critical = |finding: &&Finding| finding.severity == Severity::Critical;
    match findings.iter().filter(is_critical).count() {
        0 => Ok(()),
        count => Err(Failure::Refused(format!(
            "found {} after checking {names}",
            output::count(count as u64, "critical problem")
        ))),
    }
}

fn describe(findings: &[Finding], names: &str) -> String {
    let mut text = String::new();
    // Writing to a `String` cannot fail.
    if findings
        .iter()
        .all(|finding| finding.severity == Severity::Note)
    {
        let _ = writeln!(text, "no problems found on {names}");
    }
    for finding in findings {
        let _ = writeln!(
            text,
            "{}: {}",
            finding.severity,
            output::escaped(&finding.problem)
        );
        if !finding.remedy.is_empty() {
            let _ = writeln!(text, "  -> {}", finding.remedy);
        }
    }
    text
}
