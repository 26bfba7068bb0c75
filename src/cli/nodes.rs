//! `shoal nodes`: prints the cluster's members as a table.

use super::{Failure, Target, output};
use crate::client::{Cluster, Member};

pub(super) async fn run(target: &Target) -> Result<(), Failure> {
    output::write(render(&target.client().await?.cluster().await?)).await
}

fn render(cluster: &Cluster) -> String {
    let header = [
        "NODE",
        "ADDRESS",
        "ZONE",
        "STATUS",
        "SLOTS",
        "RTT",
        "LAST SEEN",
    ];
    let table = output::table(header, cluster.cluster_status.nodes.iter().map(row));
    format!(
        "{table}ring {}, as seen by {}\n",
        cluster.ring, cluster.current_node
    )
}

fn row(member: &Member) -> [String; 7] {
    let rtt = if member.rtt_us == 0 {
        "-".into()
    } else {
        format!("{:.2} ms", member.rtt_us as f64 / 1000.0)
    };
    let seen = member.last_seen.clone().unwrap_or_else(|| "-".into());
    [
        member.node_id.clone(),
        member.address.clone(),
        member.zone.clone(),
        output::status(&member.status, member.excluded).into(),
        member.slots.to_string(),
        rtt,
        seen,
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_columns_are_aligned() {
        let cluster = serde_json::json!({"current_node": "a", "ring": "00ff", "cluster_status": {
        "total_nodes": 2, "healthy_nodes": 1, "nodes": [
            {"node_id": "a", "address": "127.0.0.1:1", "status": "healthy", "last_seen": "now",
             "slots": 16384, "zone": "east"},
            {"node_id": "node-b", "address": "127.0.0.1:22", "status": "unhealthy", "rtt_us": 1234,
             "zone": "west"},
        ]}});
        let table = render(&serde_json::from_value(cluster).unwrap());
        assert_eq!(
            table,
            "NODE    ADDRESS       ZONE  STATUS   SLOTS  RTT      LAST SEEN\n\
             a       127.0.0.1:1   east  healthy  16384  -        now\n\
             node-b  127.0.0.1:22  west  dead     0      1.23 ms  -\n\
             ring 00ff, as seen by a\n"
        );
    }
}
