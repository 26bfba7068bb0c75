//! `shoal top`: a live terminal view of members, request rates, hot keys and events.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use jiff::tz::TimeZone;
use ratatui::Frame;
use ratatui::crossterm::event::{self, KeyCode, KeyEventKind, KeyModifiers};
use ratatui::layout::{Constraint, Layout};
use ratatui::style::{Color, Style, Stylize};
use ratatui::text::Line;
use ratatui::widgets::{Block, Borders, Paragraph, Row, Table, Wrap};
use tokio::sync::mpsc;
use tokio::time::{MissedTickBehavior, interval, sleep};

use super::{Failure, Target, watch};
use crate::client::{Client, ClientError, Cluster, Event, EventStream, HotKey, Member};

/// Interval between refreshes.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
const EVENTS_MAX: usize = 100;
const HOT_KEYS: usize = 20;

/// The data that `shoal top` displays.
#[derive(Default)]
struct View {
    cluster: Option<Cluster>,
    stats: BTreeMap<String, NodeStats>,
    hot_keys: Vec<HotKey>,
    /// Recent events, newest first.
    events: Vec<String>,
    /// The error from the last refresh, if it failed.
    error: Option<String>,
}

/// The metrics of one node.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct NodeStats {
    entries: f64,
    bytes: f64,
    requests: f64,
    /// Requests per second since the last refresh.
    rate: f64,
}

pub(super) async fn run(target: &Target) -> Result<(), Failure> {
    let client = target.cluster()?;
    let mut view = View::default();
    // Refresh once before switching to the alternate screen, so that any initial error is printed to the
    // normal screen and stays visible.
    view.refresh(&client, REFRESH_INTERVAL).await?;
    let mut terminal = ratatui::try_init()
        .map_err(|error| Failure::Refused(format!("cannot initialize the terminal: {error}")))?;
    let result =
        event_loop(&client, &mut view, |view| terminal.draw(|frame| draw(view, frame)).map(drop)).await;
    ratatui::restore();
    result.map_err(|error| Failure::Refused(format!("terminal error: {error}")))
}

/// Refreshes and redraws the view until the user quits.
async fn event_loop(
    client: &Client,
    view: &mut View,
    mut show: impl FnMut(&View) -> std::io::Result<()>,
) -> std::io::Result<()> {
    let (mut keys, mut events) = (quit_key(), client.events().await.ok());
    let mut ticker = interval(REFRESH_INTERVAL);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut refreshed_at = Instant::now();
    loop {
        show(view)?;
        tokio::select! {
            _ = keys.recv() => return Ok(()),
            event = next_event(&mut events, client) => view.add_event(&event),
            _ = ticker.tick() => {
                let elapsed = refreshed_at.elapsed();
                refreshed_at = Instant::now();
                view.error = view.refresh(client, elapsed).await.err().map(|error| error.to_string());
            }
        }
    }
}

/// Returns the next cluster event. If the stream ends, reconnects to any available node.
async fn next_event(events: &mut Option<EventStream>, client: &Client) -> Event {
    loop {
        if let Some(stream) = events
            && let Ok(event) = stream.next().await
        {
            return event;
        }
        sleep(REFRESH_INTERVAL / 10).await;
        *events = client.events().await.ok();
    }
}

/// Spawns a thread that reads keyboard input. The returned channel closes when the user presses q, Escape or
/// Ctrl-C.
fn quit_key() -> mpsc::Receiver<()> {
    let (pressed, keys) = mpsc::channel(1);
    std::thread::spawn(move || {
        while let Ok(event) = event::read() {
            let Some(key) = event.as_key_event().filter(|key| key.kind == KeyEventKind::Press) else {
                continue;
            };
            let is_interrupt =
                key.code == KeyCode::Char('c') && key.modifiers.contains(KeyModifiers::CONTROL);
            if is_interrupt || matches!(key.code, KeyCode::Char('q') | KeyCode::Esc) {
                break;
            }
        }
        drop(pressed);
    });
    keys
}

impl View {
    async fn refresh(&mut self, client: &Client, elapsed: Duration) -> Result<(), ClientError> {
        let (cluster, metrics, hot_keys) =
            tokio::join!(client.cluster(), client.metrics(), client.hot_keys(HOT_KEYS));
        self.cluster = Some(cluster?);
        self.hot_keys = hot_keys?;
        let mut stats = parse_stats(&metrics?);
        for (node, now) in &mut stats {
            let before = self.stats.get(node).map_or(now.requests, |before| before.requests);
            now.rate = (now.requests - before).max(0.0) / elapsed.as_secs_f64();
        }
        self.stats = stats;
        Ok(())
    }

    fn add_event(&mut self, event: &Event) {
        if event.kind != "snapshot" {
            let lines = watch::render(event, &TimeZone::system());
            self.events.splice(..0, lines);
            self.events.truncate(EVENTS_MAX);
        }
    }
}

/// Parses metrics in the Prometheus text format, and returns the values to display for each node.
fn parse_stats(metrics: &str) -> BTreeMap<String, NodeStats> {
    let mut stats: BTreeMap<String, NodeStats> = BTreeMap::new();
    for line in metrics.lines().filter(|line| !line.starts_with('#')) {
        let Some((name, value)) = line.rsplit_once(' ') else { continue };
        let node = name.split("node=\"").nth(1).and_then(|rest| rest.split('"').next());
        let (Some(node), Ok(value)) = (node, value.parse::<f64>()) else { continue };
        let node = stats.entry(node.into()).or_default();
        match name.split('{').next() {
            Some("shoal_store_entries") => node.entries = value,
            Some("shoal_store_bytes") => node.bytes = value,
            Some("shoal_request_duration_seconds_count") => node.requests += value,
            _ => {}
        }
    }
    stats
}

fn draw(view: &View, frame: &mut Frame<'_>) {
    let Some(cluster) = &view.cluster else { return };
    let status = &cluster.cluster_status;
    let members = u16::try_from(status.nodes.len()).unwrap_or(u16::MAX).saturating_add(2);
    let [head, table, below] =
        Layout::vertical([Constraint::Length(1), Constraint::Max(members.min(16)), Constraint::Fill(1)])
            .areas(frame.area());
    let health = format!("{} of {} nodes are healthy", status.healthy_nodes, status.total_nodes);
    let color = if status.healthy_nodes == status.total_nodes { Color::Green } else { Color::Red };
    let text = match &view.error {
        Some(error) => Line::from(format!("shoal  {error}")).red(),
        None => Line::from(vec![
            "shoal  ".bold(),
            health.fg(color),
            format!("  ring {}  press q to quit", cluster.ring).into(),
        ]),
    };
    frame.render_widget(text, head);
    let id_width = status.nodes.iter().map(|member| member.node_id.len()).fold("NODE".len(), usize::max);
    let others = [21, 9, 5, 8, 10, 6].map(Constraint::Length);
    let widths = [Constraint::Max(id_width as u16)].into_iter().chain(others);
    let names = ["NODE", "ADDRESS", "STATUS", "SHARE", "ENTRIES", "MEMORY", "REQ/S"];
    let rows = status.nodes.iter().map(|member| row(member, view.stats.get(&member.node_id)));
    frame.render_widget(Table::new(rows, widths).header(Row::new(names).bold()), table);
    let [events, keys] = Layout::horizontal([Constraint::Fill(3), Constraint::Fill(2)]).areas(below);
    let titled = |title: &'static str| Block::new().borders(Borders::TOP).title(title);
    let lines: Vec<Line<'_>> = view.events.iter().map(|event| event.as_str().into()).collect();
    frame.render_widget(Paragraph::new(lines).wrap(Wrap { trim: false }).block(titled("Events ")), events);
    let hot = view.hot_keys.iter().map(|key| Line::from(format!("{:>8.1}  {}", key.rate, key.key)));
    frame
        .render_widget(Paragraph::new(hot.collect::<Vec<_>>()).block(titled("Hot keys (requests/s) ")), keys);
}

fn row<'a>(member: &'a Member, stats: Option<&NodeStats>) -> Row<'a> {
    let color = match member.status.as_str() {
        "healthy" => Color::Reset,
        "suspect" => Color::Yellow,
        _ => Color::Red,
    };
    let cell = |write: fn(&NodeStats) -> String| {
        stats.filter(|_| member.status == "healthy").map_or_else(|| "-".into(), write)
    };
    Row::new([
        member.node_id.clone(),
        member.address.clone(),
        member.status.clone(),
        format!("{:.0} %", member.slots as f64 / 163.84),
        cell(|stats| stats.entries.to_string()),
        cell(|stats| format!("{:.1} MiB", stats.bytes / f64::from(1 << 20))),
        cell(|stats| format!("{:.0}", stats.rate)),
    ])
    .style(Style::new().fg(color))
}

#[cfg(test)]
mod tests {
    use ratatui::Terminal;
    use ratatui::backend::TestBackend;
    use serde_json::json;

    use super::*;

    #[test]
    fn view_fits_a_standard_terminal() {
        let cluster = json!({"current_node": "n1", "ring": "00e707d17ae1bba5", "cluster_status": {
        "total_nodes": 2, "healthy_nodes": 1, "nodes": [
            {"node_id": "n1", "address": "127.0.0.1:8001", "status": "healthy", "slots": 16384},
            {"node_id": "3b8e66bb0f8e-8002", "address": "127.0.0.1:8002", "status": "unhealthy"},
        ]}});
        let metrics = "# HELP x y\nshoal_store_entries{node=\"n1\"} 1234\nshoal_store_bytes{node=\"n1\"} 2097152\n\
             shoal_request_duration_seconds_count{operation=\"get\",node=\"n1\"} 5\n";
        let stats = parse_stats(metrics);
        assert_eq!(stats["n1"], NodeStats { entries: 1234.0, bytes: 2_097_152.0, requests: 5.0, rate: 0.0 });
        let view = View {
            cluster: Some(serde_json::from_value(cluster).unwrap()),
            stats,
            events: vec!["12:00:00.000  n2 (127.0.0.1:8002) is dead".into()],
            hot_keys: vec![HotKey { key: "user:7".into(), rate: 12.5, bytes: 3, node_id: "n1".into() }],
            error: None,
        };
        let mut terminal = Terminal::new(TestBackend::new(80, 24)).unwrap();
        terminal.draw(|frame| draw(&view, frame)).unwrap();
        let screen = terminal.backend().to_string();
        for text in [
            "1 of 2 nodes are healthy",
            "n1",
            "3b8e66bb0f8e-80 127.0.0.1:8002        unhealthy",
            "1234",
            "2.0 MiB",
            "n2 (127.0.0.1:8002) is dead",
            "12.5  user:7",
        ] {
            assert!(screen.contains(text), "{text:?} not found in\n{screen}");
        }
    }
}
