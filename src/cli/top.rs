//! `shoal top`: a live terminal view of problems, members, hit ratios, latency, hot keys and events.

use std::time::{Duration, Instant};

use jiff::Timestamp;
use jiff::tz::TimeZone;
use ratatui::Frame;
use ratatui::crossterm::event::{self, KeyCode, KeyEventKind, KeyModifiers};
use ratatui::layout::{Constraint, Layout};
use ratatui::style::{Color, Style, Stylize};
use ratatui::text::Line;
use ratatui::widgets::{Block, Borders, Paragraph, Row, Table, Wrap};
use tokio::sync::mpsc;
use tokio::time::{MissedTickBehavior, interval, sleep};

use super::samples::Samples;
use super::{Failure, Target, output, watch};
use crate::client::{
    Client, ClientError, Cluster, Event, EventStream, Finding, HotKey, Member, Severity,
};

/// Interval between refreshes.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
const EVENTS_MAX: usize = 100;
const HOT_KEYS: usize = 20;
const PROBLEMS_SHOWN: usize = 4;

/// The data that `shoal top` displays.
#[derive(Default)]
struct View {
    cluster: Option<Cluster>,
    /// The metrics of the last refresh.
    totals: Option<Samples>,
    /// The metrics between the last two refreshes, which were `elapsed` apart.
    change: Samples,
    elapsed: Duration,
    /// The findings other than notes, the most severe first.
    problems: Vec<Finding>,
    hot_keys: Vec<HotKey>,
    /// The events from before the first snapshot, until that arrives.
    past: Option<Vec<Event>>,
    /// Recent events, newest first.
    events: Vec<String>,
    /// The error from the last refresh, if it failed.
    error: Option<String>,
}

pub(super) async fn run(target: &Target) -> Result<(), Failure> {
    let client = target.cluster()?;
    let mut view = View {
        past: Some(client.past_events().await?),
        ..View::default()
    };
    // Refresh once before switching to the alternate screen, so that any initial error is printed
    // to the normal screen and stays visible.
    view.refresh(&client, REFRESH_INTERVAL).await?;
    let mut terminal = ratatui::try_init()
        .map_err(|error| Failure::Refused(format!("cannot initialize the terminal: {error}")))?;
    let result = event_loop(&client, &mut view, |view| {
        terminal.draw(|frame| draw(view, frame)).map(drop)
    })
    .await;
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
    ticker.reset();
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

/// Spawns a thread that reads keyboard input. The returned channel closes when the user presses q,
/// Escape or Ctrl-C.
fn quit_key() -> mpsc::Receiver<()> {
    let (pressed, keys) = mpsc::channel(1);
    std::thread::spawn(move || {
        while let Ok(event) = event::read() {
            let Some(key) = event
                .as_key_event()
                .filter(|key| key.kind == KeyEventKind::Press)
            else {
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
        let (cluster, findings, metrics, hot_keys) = tokio::join!(
            client.cluster(),
            client.findings(),
            client.metrics(),
            client.hot_keys(HOT_KEYS)
        );
        self.cluster = Some(cluster?);
        self.problems = findings?;
        self.problems
            .retain(|finding| finding.severity != Severity::Note);
        self.hot_keys = hot_keys?;
        let totals = Samples::parse(&metrics?);
        self.change = totals
            .clone()
            .since(self.totals.as_ref().unwrap_or(&totals));
        self.totals = Some(totals);
        self.elapsed = elapsed;
        Ok(())
    }

    fn add_event(&mut self, event: &Event) {
        let shown = match &*event.kind {
            "snapshot" => self
                .past
                .take()
                .map_or(Vec::new(), |past| history(past, event)),
            _ => vec![event.clone()],
        };
        for event in &shown {
            self.events
                .splice(..0, watch::render(event, &TimeZone::system()));
        }
        self.events.truncate(EVENTS_MAX);
    }
}

/// Returns the recent events in a `snapshot`, after those in `past` that are older. Its node may have
/// started later.
fn history(mut past: Vec<Event>, snapshot: &Event) -> Vec<Event> {
    let time = |event: &Event| event.data["time"].as_str()?.parse::<Timestamp>().ok();
    let recent = snapshot.data["recent"].as_array().into_iter().flatten();
    let recent = Vec::from_iter(recent.cloned().map(Event::from_past));
    let first = time(recent.first().unwrap_or(snapshot));
    past.retain(|event| time(event) < first);
    past.extend(recent);
    past
}

fn draw(view: &View, frame: &mut Frame<'_>) {
    let Some(cluster) = &view.cluster else { return };
    let status = &cluster.cluster_status;
    let members = u16::try_from(status.nodes.len())
        .unwrap_or(u16::MAX)
        .saturating_add(2);
    let [head, problems, table, below] = Layout::vertical([
        Constraint::Length(1),
        Constraint::Length(view.problems.len().min(PROBLEMS_SHOWN) as u16),
        Constraint::Max(members.min(16)),
        Constraint::Fill(1),
    ])
    .areas(frame.area());

    let health = format!(
        "healthy nodes: {} of {}, problems: {}",
        status.healthy_nodes,
        status.total_nodes,
        view.problems.len()
    );
    let color = match view.problems.first() {
        Some(worst) => color_of(worst),
        None if status.healthy_nodes < status.total_nodes => Color::Yellow,
        None => Color::Green,
    };
    let text = match &view.error {
        Some(error) => Line::from(format!("shoal  {error}")).red(),
        None => Line::from(vec![
            "shoal  ".bold(),
            health.fg(color),
            format!("  ring {}  press q to quit", cluster.ring).into(),
        ]),
    };
    frame.render_widget(text, head);

    let lines = view.problems.iter().map(|finding| {
        let text = format!(
            "{}: {}",
            finding.severity,
            output::escaped(&finding.problem)
        );
        Line::from(text).fg(color_of(finding))
    });
    frame.render_widget(Paragraph::new(Vec::from_iter(lines)), problems);

    let id_width = status
        .nodes
        .iter()
        .map(|member| member.node_id.len())
        .fold("NODE".len(), usize::max);
    let others = [8, 8, 17, 6, 6, 7, 7, 7].map(Constraint::Length);
    let widths = [Constraint::Max(id_width as u16)].into_iter().chain(others);
    let names = [
        "NODE", "STATUS", "ENTRIES", "MEMORY", "REQ/S", "ERR/S", "HITS", "P99", "EVICT/S",
    ];
    let rows = status.nodes.iter().map(|member| row(member, view));
    frame.render_widget(
        Table::new(rows, widths).header(Row::new(names).bold()),
        table,
    );

    let [events, keys] =
        Layout::horizontal([Constraint::Fill(3), Constraint::Fill(2)]).areas(below);
    let titled = |title: &'static str| Block::new().borders(Borders::TOP).title(title);
    let lines: Vec<Line<'_>> = view
        .events
        .iter()
        .map(|event| event.as_str().into())
        .collect();
    frame.render_widget(
        Paragraph::new(lines)
            .wrap(Wrap { trim: false })
            .block(titled("Events ")),
        events,
    );

    let hot = view.hot_keys.iter().map(|key| {
        Line::from(format!(
            "{:>8.1}  {}",
            key.rate,
            output::escaped(&output::key(&key.key))
        ))
    });
    frame.render_widget(
        Paragraph::new(hot.collect::<Vec<_>>()).block(titled("Hot keys (requests/s) ")),
        keys,
    );
}

fn color_of(finding: &Finding) -> Color {
    match finding.severity {
        Severity::Critical => Color::Red,
        Severity::Warning | Severity::Note => Color::Yellow,
    }
}

fn row<'a>(member: &'a Member, view: &View) -> Row<'a> {
    let status = output::status(&member.status, member.excluded);
    let color = match status {
        "healthy" => Color::Reset,
        "dead" => Color::Red,
        _ => Color::Yellow,
    };

    let selector = &[("node", &*member.node_id)];
    let sum = |name| view.change.sum(name, selector);
    let rate = |count: f64| format!("{:.0}", count / view.elapsed.as_secs_f64());
    let limit = sum("shoal_store_max_bytes");
    let cells = [
        sum("shoal_store_entries").to_string(),
        format!(
            "{:.0}% of {}",
            100.0 * sum("shoal_store_bytes") / limit,
            output::size(limit)
        ),
        rate(view.change.requests(selector)),
        rate(view.change.errors(selector)),
        output::percent(view.change.hit_ratio(selector)),
        output::duration(view.change.p99(selector)),
        rate(sum("shoal_evictions_total")),
    ];
    // A member that has not responded has no metrics.
    let cells = cells.map(|cell| if limit > 0.0 { cell } else { "-".into() });

    Row::new(
        [member.node_id.clone(), status.into()]
            .into_iter()
            .chain(cells),
    )
    .style(Style::new().fg(color))
}

#[cfg(test)]
mod tests {
    use ratatui::Terminal;
    use ratatui::backend::TestBackend;
    use serde_json::json;

    use super::*;

    #[test]
    fn events_start_before_the_node_that_streams_them() {
        let event =
            |kind, second| json!({"event": kind, "time": format!("2027-01-01T00:00:0{second}Z")});
        let past = [event("member_down", 1), event("member_up", 3)];
        let mut view = View {
            past: Some(past.map(Event::from_past).into()),
            ..View::default()
        };
        let snapshot =
            Event::from_past(json!({"event": "snapshot", "recent": [event("member_up", 2)]}));
        view.add_event(&snapshot);
        view.add_event(&snapshot);
        let endings = view
            .events
            .iter()
            .map(|line| line.rsplit(' ').next().unwrap());
        assert_eq!(Vec::from_iter(endings), ["up", "dead"]);
    }

    #[test]
    fn view_fits_a_standard_terminal() {
        let cluster = json!({"current_node": "n1", "ring": "00e707d17ae1bba5", "cluster_status": {
        "total_nodes": 2, "healthy_nodes": 1, "nodes": [
            {"node_id": "n1", "address": "127.0.0.1:8001", "status": "healthy", "slots": 16384},
            {"node_id": "3b8e66bb0f8e-8002", "address": "127.0.0.1:8002", "status": "unhealthy"},
        ]}});
        let metrics = r#"shoal_store_entries{node="n1"} 1234
shoal_store_bytes{node="n1"} 2097152
shoal_store_max_bytes{node="n1"} 4194304
shoal_api_key_requests_total{node="n1"} 8
shoal_command_lookups_total{result="hit",node="n1"} 1
shoal_command_lookups_total{result="miss",node="n1"} 3
shoal_command_duration_seconds_bucket{node="n1",le="0.001"} 8
shoal_command_errors_total{protocol="redis",node="n1"} 4
shoal_evictions_total{node="n1"} 6"#;
        let problem = json!({"severity": "warning", "kind": "refused", "subject": "BRPOP", "problem": "BRPOP was refused", "remedy": ""});

        let view = View {
            cluster: Some(serde_json::from_value(cluster).unwrap()),
            totals: None,
            change: Samples::parse(metrics),
            elapsed: Duration::from_secs(2),
            events: vec!["12:00:00.000  n2 (127.0.0.1:8002) is dead".into()],
            hot_keys: vec![HotKey {
                key: "user:7".into(),
                rate: 12.5,
                bytes: 3,
                node_id: "n1".into(),
            }],
            problems: vec![serde_json::from_value(problem).unwrap()],
            ..View::default()
        };

        let mut terminal = Terminal::new(TestBackend::new(80, 24)).unwrap();
        terminal.draw(|frame| draw(&view, frame)).unwrap();
        let screen = terminal.backend().to_string();

        for text in [
            "healthy nodes: 1 of 2",
            "n1",
            "warning: BRPOP was refused",
            "3b8e66 dead     -",
            "1234",
            "50% of 4.0 MiB    4      2      25.0 %  0.99 ms 3",
            "n2 (127.0.0.1:8002) is dead",
            "12.5  user:7",
        ] {
            assert!(screen.contains(text), "{text:?} not found in\n{screen}");
        }
    }
}
