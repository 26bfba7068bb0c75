//! `INFO`. Tools parse its reply, so it has the fields of Redis that they read.
//!
//! Invariant: every figure is measured, or is constant for a server without that feature.
//! `Keyspace` describes the cluster, like `DBSIZE`. All other sections describe this node.

use std::fmt::Write as _;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;

use super::server::REDIS_VERSION;
use super::{Call, Plan, Planned, cluster, keyspace, reply, sentinel, statistics};
use crate::commands::Reply;
use crate::lua::sha1;
use crate::membership::Readiness;
use crate::pubsub::Namespace;
use crate::resp::{Port, Shared};
use crate::telemetry::{CommandStats, Limit, ProcessUsage};
use crate::types::UptimeMs;

/// The shortest time over which an `instantaneous` field is averaged.
const RATE_WINDOW_MS: u64 = 1000;

/// The statistics that only `INFO` reports.
#[derive(Default)]
pub(crate) struct Stats {
    commands: Rate,
    input_bytes: Rate,
    output_bytes: Rate,
    /// The highest `used_memory` reported so far.
    peak_bytes: AtomicUsize,
}

/// The start of the current window, the count by then, and the previous window's rate.
#[derive(Default)]
struct Rate(Mutex<(UptimeMs, u64, u64)>);

/// A section's title and its fields, separated by whitespace.
pub(super) type Section = (&'static str, String);

/// The statistics sections require the `read` or `metrics` permission. The other sections are
/// always returned, because clients need them during connection setup.
pub(super) fn info(call: &mut Call<'_, '_>) -> Planned {
    let is_requested = |name: &str| {
        call.command
            .from(1)
            .any(|section| section.eq_ignore_ascii_case(name.as_bytes()))
    };
    let wants_all = call.len() == 1
        || ["all", "default", "everything"]
            .into_iter()
            .any(is_requested);

    let principal = &call.session.requester()?.principal;
    let mut sections = setup_sections(call);
    if call.session.port == Port::Sentinel {
        sections.push(("Sentinel", sentinel::info(call)));
    }
    if statistics::sees_statistics(principal) {
        // A key with prefixes counts only its own channels and scripts.
        let own = principal
            .key_name()
            .map(|name| (name, principal.prefixes()));
        let only = own.filter(|(_, prefixes)| !prefixes.is_empty());
        sections.extend(node_sections(call.session.shared, only));
    }

    let sees_all_clients = statistics::sees_all_clients(principal);
    if sees_all_clients {
        let commands = &call.session.shared.edge.node.metrics.commands;
        // As in Redis, the long sections are not among the default ones.
        let wants = |name| [name, "all", "everything"].into_iter().any(is_requested);
        if wants("commandstats") {
            sections.push(statistics::commandstats(commands));
        }
        sections.push(statistics::errorstats(commands));
        if wants("latencystats") {
            sections.push(statistics::latencystats(commands));
        }
    }

    sections.retain(|(name, _)| wants_all || is_requested(name));
    if !sees_all_clients
        || call.session.port == Port::Sentinel
        || !wants_all && !is_requested("keyspace")
    {
        return reply(render(&sections));
    }

    let (node, slots) = (call.session.shared.edge.node.clone(), keyspace::slots(call));
    Plan::sequential(async move {
        let databases = node
            .keyspace
            .totals(&slots)
            .await
            .into_iter()
            .flatten()
            .enumerate();
        let line = |(number, [keys, expires]): (usize, [u64; 2])| {
            format!("db{number}:keys={keys},expires={expires},avg_ttl=0 ")
        };
        sections.push((
            "Keyspace",
            databases
                .filter(|(_, [keys, _])| *keys > 0)
                .map(line)
                .collect(),
        ));
        Ok(render(&sections))
    })
}

fn setup_sections(call: &Call<'_, '_>) -> Vec<Section> {
    let (shared, port) = (call.session.shared, call.session.port);
    let uptime = shared.edge.node.clock.uptime().as_secs();
    let server = format!(
        "redis_version:{REDIS_VERSION} shoal_version:{} redis_mode:{} os:Linux arch_bits:{} multiplexing_api:epoll \
         process_id:{} run_id:{} tcp_port:{} server_time_usec:{} uptime_in_seconds:{uptime} uptime_in_days:{}",
        env!("CARGO_PKG_VERSION"),
        port.mode(),
        usize::BITS,
        std::process::id(),
        run_id(call),
        shared.endpoints.plain.1,
        shared.edge.node.clock.wall_us(),
        uptime / 86_400,
    );

    // No `async_loading:0`, because health checks search the reply for `loading:0`.
    let persistence = format!(
        "loading:{} rdb_bgsave_in_progress:0 aof_enabled:0 aof_rewrite_in_progress:0",
        u8::from(call.readiness() != Readiness::Serving)
    );

    vec![
        ("Server", server),
        ("Persistence", persistence),
        (
            "Replication",
            format!(
                "role:{} connected_slaves:0 master_repl_offset:0",
                call.role()
            ),
        ),
        (
            "Cluster",
            format!("cluster_enabled:{}", u8::from(port == Port::Cluster)),
        ),
    ]
}

/// The standalone ports of a cluster are one server, and some clients check that all of their
/// connections reach the same one. Cluster and Sentinel clients tell the nodes apart.
fn run_id(call: &Call<'_, '_>) -> String {
    match call.session.port {
        Port::Plain => sha1(format!("cluster {}", call.session.shared.cluster_name).as_bytes()),
        Port::Sentinel | Port::Cluster => cluster::id(call.session.shared.edge.node.id()),
    }
}

fn node_sections(shared: &Shared, only: Option<(&str, &[String])>) -> [Section; 4] {
    let (node, metrics, usage) = (
        &shared.edge.node,
        &shared.edge.node.metrics,
        ProcessUsage::read(),
    );
    let (used, bytes_max) = (node.store().bytes(), node.store().limit_bytes());
    let peak = shared
        .stats
        .peak_bytes
        .fetch_max(used, Ordering::Relaxed)
        .max(used);

    let open = shared.edge.redis_clients.all();
    let clients = format!(
        "connected_clients:{} maxclients:{} blocked_clients:{} tracking_clients:{}",
        open.len(),
        shared.edge.limits.connections,
        open.iter()
            .filter(|client| client.caller.is_blocked())
            .count(),
        open.iter().filter(|client| client.is_tracking()).count(),
    );

    let sizes = [
        ("used_memory", used),
        ("used_memory_rss", usage.resident_bytes),
        ("used_memory_peak", peak),
        ("maxmemory", bytes_max),
    ];
    let sizes = sizes
        .map(|(name, bytes)| format!("{name}:{bytes} {name}_human:{} ", human(bytes)))
        .concat();
    let fragmentation = usage.resident_bytes as f64 / used.max(1) as f64;
    let memory = format!(
        "{sizes} maxmemory_policy:{} mem_fragmentation_ratio:{fragmentation:.2} number_of_cached_scripts:{}",
        node.eviction_policy(),
        node.scripts.cache().len(only.map(|(tenant, _)| tenant))
    );

    node.replicas.record_statistics();
    let commands = statistics::of_redis(&metrics.commands)
        .map(CommandStats::calls)
        .sum();
    let now = node.clock.uptime_ms();
    let traffic = [
        (
            "input",
            &metrics.client_received_bytes,
            &shared.stats.input_bytes,
        ),
        (
            "output",
            &metrics.client_sent_bytes,
            &shared.stats.output_bytes,
        ),
    ];
    let traffic = traffic.map(|(direction, counter, rate)| {
        let bytes = counter.get();
        let kib = rate.update(bytes, now) as f64 / 1024.0;
        format!("total_net_{direction}_bytes:{bytes} instantaneous_{direction}_kbps:{kib:.2} ")
    });
    let traffic = traffic.concat();
    let stats = format!(
        "total_connections_received:{} total_commands_processed:{commands} instantaneous_ops_per_sec:{} \
         {traffic} rejected_connections:{} expired_keys:{} evicted_keys:{} keyspace_hits:{} keyspace_misses:{} \
         pubsub_channels:{} pubsub_patterns:{} pubsubshard_channels:{} total_error_replies:{}",
        shared.edge.redis_clients.total.load(Ordering::Relaxed),
        shared.stats.commands.update(commands, now),
        metrics.refused(Limit::Connections) + metrics.refused(Limit::ConnectionsPerAddress),
        metrics.expirations.get(),
        metrics.evictions.get(),
        metrics.commands.hits(),
        metrics.commands.misses(),
        node.pubsub.broker().len(Namespace::Channel, only),
        node.pubsub.broker().len(Namespace::Pattern, only),
        node.pubsub.broker().len(Namespace::Sharded, only),
        statistics::errors(&metrics.commands).values().sum::<u64>(),
    );

    let cpu = format!(
        "used_cpu_sys:{:.6} used_cpu_user:{:.6} used_cpu_sys_children:0.000000 used_cpu_user_children:0.000000",
        usage.system.as_secs_f64(),
        usage.user.as_secs_f64()
    );

    [
        ("Clients", clients),
        ("Memory", memory),
        ("Stats", stats),
        ("CPU", cpu),
    ]
}

impl Rate {
    /// Returns the increase per second since an earlier `INFO`, given the `count` until `now`.
    fn update(&self, count: u64, now: UptimeMs) -> u64 {
        let (started, before, rate) = &mut *self.0.lock();
        if now.since(*started) >= RATE_WINDOW_MS {
            *rate = count.saturating_sub(*before) * 1000 / now.since(*started);
            (*started, *before) = (now, count);
        }
        *rate
    }
}

/// Formats a size as Redis does, such as `1.50M`.
fn human(bytes: usize) -> String {
    match [(40, 'T'), (30, 'G'), (20, 'M'), (10, 'K')]
        .into_iter()
        .find(|(bits, _)| bytes as u64 >> bits > 0)
    {
        Some((bits, unit)) => format!("{:.2}{unit}", bytes as f64 / (1_u64 << bits) as f64),
        None => format!("{bytes}B"),
    }
}

fn render(sections: &[Section]) -> Reply {
    let mut text = String::new();
    for (name, fields) in sections {
        let lines: String = fields
            .split_whitespace()
            .map(|field| format!("{field}\r\n"))
            .collect();
        // Writing to a `String` cannot fail.
        let _ = write!(
            text,
            "{}# {name}\r\n{lines}",
            if text.is_empty() { "" } else { "\r\n" }
        );
    }
    Reply::Text(text)
}
