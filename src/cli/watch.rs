//! `shoal watch`: prints cluster events, one per line.
//!
//! The command learns the addresses of other nodes from the events. If its current node fails, the
//! command reconnects to another node.

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::Timestamp;
use jiff::tz::TimeZone;
use serde_json::Value;
use tokio::time::sleep;

use super::{Failure, Target, output};
use crate::client::{Access, ClientError, Event, EventStream, NodeClient};
use crate::runtime::timestamp;

/// Delay between reconnection rounds. Each round tries all known nodes.
const RECONNECT_DELAY: Duration = Duration::from_secs(1);
/// How many times to retry all known nodes before the command gives up.
const RECONNECT_ROUNDS_MAX: usize = 30;

pub(super) async fn run(target: &Target) -> Result<(), Failure> {
    follow(target.client().await?.address(), &target.access()?).await
}

/// Connects to the node at `address` and prints cluster events until interrupted.
pub(super) async fn follow(address: &str, access: &Access) -> Result<(), Failure> {
    let mut known = KnownNodes::new(address);
    let mut rounds = 0;
    let zone = TimeZone::system();
    // The first connection is not retried, so that a mistyped address fails immediately.
    let mut stream = NodeClient::new(address, access).events().await?;

    loop {
        let lost = loop {
            match stream.next().await {
                Ok(event) => {
                    known.update(&event);
                    for line in render(&event, &zone) {
                        output::line(&line).await?;
                    }
                }
                Err(error) => break error,
            }
        };

        print_status(&lost.to_string()).await?;
        stream = loop {
            match reconnect(&mut known, access).await {
                Ok(stream) => break stream,
                Err(error) if rounds == RECONNECT_ROUNDS_MAX => return Err(error.into()),
                Err(_) => rounds += 1,
            }
            sleep(RECONNECT_DELAY).await;
        };
        print_status(&format!("reconnected to {}", known.current)).await?;
        rounds = 0;
    }
}

/// Connects to the first known node that responds. The previously connected node is tried last.
async fn reconnect(known: &mut KnownNodes, access: &Access) -> Result<EventStream, ClientError> {
    let mut last_error = None;
    for address in known.candidates() {
        match NodeClient::new(&address, access).events().await {
            Ok(stream) => {
                known.current = address;
                return Ok(stream);
            }
            Err(error) => last_error = Some(error),
        }
    }
    Err(last_error.unwrap_or_else(|| {
        ClientError::Protocol("cannot reconnect: no known node addresses".into())
    }))
}

async fn print_status(message: &str) -> Result<(), Failure> {
    let time = local_time(&timestamp(), &TimeZone::system());
    output::line(&format!("{time}  {message}")).await
}

/// The address of the connected node, and a map from node ID to address for all known nodes.
struct KnownNodes {
    current: String,
    addresses: BTreeMap<String, String>,
}

impl KnownNodes {
    fn new(address: &str) -> KnownNodes {
        KnownNodes {
            current: address.to_string(),
            addresses: BTreeMap::new(),
        }
    }

    fn update(&mut self, event: &Event) {
        let members = event.data["members"]
            .as_array()
            .map_or(&[][..], Vec::as_slice);
        let is_gone = ["member_down", "member_left"].contains(&event.kind.as_str());
        for member in members.iter().chain([&event.data]) {
            let (Some(node_id), Some(address)) =
                (member["node_id"].as_str(), member["address"].as_str())
            else {
                continue;
            };
            // Remove the address of a node that has died or left, because another process may reuse
            // that address.
            if is_gone || member["status"] == "unhealthy" {
                self.addresses.remove(node_id);
            } else {
                self.addresses
                    .insert(node_id.to_string(), address.to_string());
            }
        }
    }

    fn candidates(&self) -> Vec<String> {
        let others = self
            .addresses
            .values()
            .filter(|address| **address != self.current)
            .cloned();
        others.chain([self.current.clone()]).collect()
    }
}

/// Formats an event as lines of text. The timestamp is shown in the time zone `zone`.
pub(super) fn render(event: &Event, zone: &TimeZone) -> Vec<String> {
    let data = &event.data;
    let time = local_time(text(data, "time"), zone);
    let member = || format!("{} ({})", text(data, "node_id"), text(data, "address"));
    // Older releases omit `node_id` from `sync_started` and `sync_done` events.
    let reporter = || data["node_id"].as_str().unwrap_or("the node");
    let detail = || {
        data["detail"]
            .as_str()
            .map(|detail| format!(", {detail}"))
            .unwrap_or_default()
    };
    let protocol = || text(data, "protocol").to_ascii_uppercase();

    let line = match event.kind.as_str() {
        "snapshot" => return snapshot(data, &time),
        "member_up" => format!("{} is up{}", member(), detail()),
        "member_suspect" => format!("{} is not responding and is suspect{}", member(), detail()),
        "member_down" => format!("{} is dead{}", member(), detail()),
        "member_left" => format!("{} has left{}", member(), detail()),
        "member_unreachable" => format!("{} is unreachable over {}", member(), protocol()),
        "member_reachable" => format!("{} is reachable over {} again", member(), protocol()),
        "ring_changed" => format!(
            "new ring {}: {}, {} changed primary",
            text(data, "ring"),
            count(data["members"].as_u64(), "member"),
            count(data["slots_moved"].as_u64(), "slot")
        ),
        "sync_started" => format!("{} started a sync", reporter()),
        "sync_done" => {
            let [keys, bytes, ms] =
                ["keys", "bytes", "duration_ms"].map(|field| data[field].as_u64());
            match keys {
                Some(0) => format!("{} finished a sync; no keys were missing", reporter()),
                _ => format!(
                    "{} synced {} ({}) in {} ms",
                    reporter(),
                    count(keys, "key"),
                    count(bytes, "byte"),
                    number(ms)
                ),
            }
        }
        "keys_lost" => format!(
            "{} lost keys in {} ({}% of all), because {}",
            reporter(),
            count(data["slots"].as_u64(), "slot"),
            data["percent"].as_f64().unwrap_or_default(),
            output::loss(text(data, "cause"))
        ),
        other => format!("{other} {data}"),
    };
    vec![format!("{time}  {line}")]
}

fn snapshot(data: &Value, time: &str) -> Vec<String> {
    let members = data["members"].as_array().map_or(&[][..], Vec::as_slice);
    let mut lines = vec![format!(
        "{time}  {} sees {}, ring {}",
        text(data, "node_id"),
        count(Some(members.len() as u64), "member"),
        text(data, "ring")
    )];
    lines.extend(members.iter().map(|member| {
        format!(
            "{:14}{} ({}) {}",
            "",
            text(member, "node_id"),
            text(member, "address"),
            output::status(text(member, "status"), member["excluded"] == true)
        )
    }));
    lines
}

fn text<'a>(data: &'a Value, field: &str) -> &'a str {
    data[field].as_str().unwrap_or("?")
}

fn number(number: Option<u64>) -> String {
    number.map_or_else(|| "?".into(), |number| number.to_string())
}

fn count(amount: Option<u64>, noun: &str) -> String {
    amount.map_or_else(
        || format!("? {noun}s"),
        |amount| output::count(amount, noun),
    )
}

fn local_time(rfc3339: &str, zone: &TimeZone) -> String {
    match rfc3339.parse::<Timestamp>() {
        Ok(time) => time
            .to_zoned_datetime(zone.clone())
            .strftime("%H:%M:%S.%3f")
            .to_string(),
        Err(_) => rfc3339.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const TIME: &str = "2026-11-22T22:30:00.120Z";

    fn lines(kind: &str, mut data: Value) -> Vec<String> {
        data["time"] = TIME.into();
        render(
            &Event {
                kind: kind.into(),
                data,
                ..Event::default()
            },
            &TimeZone::UTC,
        )
    }

    #[test]
    fn each_event_renders_as_one_line() {
        let member =
            json!({"node_id": "node2", "address": "127.0.0.1:8002", "status": "unhealthy"});
        assert_eq!(
            lines("member_down", member.clone()),
            ["22:30:00.120  node2 (127.0.0.1:8002) is dead"]
        );

        let mut restarted = member;
        restarted["detail"] = "restarted".into();
        assert_eq!(
            lines("member_up", restarted),
            ["22:30:00.120  node2 (127.0.0.1:8002) is up, restarted"]
        );

        assert_eq!(
            lines(
                "ring_changed",
                json!({"ring": "00ff", "members": 2, "slots_moved": 5461})
            ),
            ["22:30:00.120  new ring 00ff: 2 members, 5461 slots changed primary"]
        );

        assert_eq!(
            lines(
                "sync_done",
                json!({"node_id": "node1", "keys": 1, "bytes": 100, "duration_ms": 7})
            ),
            ["22:30:00.120  node1 synced 1 key (100 bytes) in 7 ms"]
        );
        assert_eq!(
            lines("sync_done", json!({"node_id": "node1", "keys": 0})),
            ["22:30:00.120  node1 finished a sync; no keys were missing"]
        );
    }

    #[test]
    fn snapshot_has_one_line_per_member() {
        let member = json!({"node_id": "node1", "address": "127.0.0.1:8001", "status": "healthy"});
        assert_eq!(
            lines(
                "snapshot",
                json!({"node_id": "node1", "ring": "00ff", "members": [member]})
            ),
            [
                "22:30:00.120  node1 sees 1 member, ring 00ff",
                "              node1 (127.0.0.1:8001) healthy"
            ]
        );
    }

    #[test]
    fn missing_fields_and_unknown_events_are_still_rendered() {
        assert_eq!(lines("member_up", json!({})), ["22:30:00.120  ? (?) is up"]);
        assert_eq!(
            lines("ring_changed", json!({})),
            ["22:30:00.120  new ring ?: ? members, ? slots changed primary"]
        );
        let unknown = lines("new_kind", json!({}));
        assert_eq!(
            unknown,
            [format!("22:30:00.120  new_kind {{\"time\":\"{TIME}\"}}")]
        );
        assert_eq!(render(&Event::default(), &TimeZone::UTC), ["?   null"]);
    }

    #[test]
    fn time_is_shown_in_the_local_zone() {
        let tokyo = TimeZone::fixed(jiff::tz::offset(9));
        assert_eq!(local_time(TIME, &tokyo), "07:30:00.120");
    }

    #[test]
    fn reconnect_candidates_follow_membership_events() {
        let mut known = KnownNodes::new("127.0.0.1:1");
        let members = json!([{"node_id": "a", "address": "127.0.0.1:1"}, {"node_id": "b", "address": "127.0.0.1:2"}]);
        known.update(&Event {
            kind: "snapshot".into(),
            data: json!({"node_id": "a", "members": members}),
            ..Event::default()
        });
        known.update(&Event {
            kind: "member_up".into(),
            data: json!({"node_id": "c", "address": "127.0.0.1:3"}),
            ..Event::default()
        });
        assert_eq!(
            known.candidates(),
            ["127.0.0.1:2", "127.0.0.1:3", "127.0.0.1:1"]
        );

        known.update(&Event {
            kind: "member_down".into(),
            data: json!({"node_id": "b", "address": "127.0.0.1:2"}),
            ..Event::default()
        });
        assert_eq!(known.candidates(), ["127.0.0.1:3", "127.0.0.1:1"]);
    }
}
