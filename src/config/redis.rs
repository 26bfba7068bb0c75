//! The flags of the further ports for Redis clients. Plain clients need none: they use the port of `--listen`.

use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use clap::Args;

use super::units::{ClusterName, HostName, HostPort, ValueError};
use super::{ConfigError, Listen, bad};
use crate::node::Endpoints;

/// Ports for clients of Redis Sentinel and of Redis Cluster.
#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "Redis")]
pub struct RedisArgs {
    /// Address for clients of Redis Sentinel, host:port or :port. The node tells them that it is the master [default: none]
    #[arg(long, value_name = "ADDR", env = "SHOAL_REDIS_SENTINEL_LISTEN")]
    pub redis_sentinel_listen: Option<Listen>,
    /// Name of the master that clients of Redis Sentinel ask for
    #[arg(long, value_name = "NAME", default_value = "mymaster", env = "SHOAL_REDIS_SENTINEL_NAME")]
    pub redis_sentinel_name: ClusterName,
    /// Address for clients of Redis Cluster, host:port or :port. The node tells them one range of slots for each node that has such a
    /// port [default: none]
    #[arg(long, value_name = "ADDR", env = "SHOAL_REDIS_CLUSTER_LISTEN")]
    pub redis_cluster_listen: Option<Listen>,
    /// Host by which those two kinds of clients reach this node. With only one of the two ports, host:port also names the port that
    /// they send their commands to [default: the host of --advertise]
    #[arg(long, value_name = "ADDR", env = "SHOAL_REDIS_ADVERTISE")]
    pub redis_advertise: Option<RedisAdvertise>,
}

/// A host with or without a port. Clients resolve it, so the node does not.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RedisAdvertise {
    host: String,
    port: Option<u16>,
}

impl FromStr for RedisAdvertise {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<RedisAdvertise, ValueError> {
        let address = text.parse::<HostPort>().ok();
        let with_port = address.as_ref().and_then(|address| address.as_str().rsplit_once(':'));
        let (host, port) = with_port.map_or((text, None), |(host, port)| (host, port.parse().ok()));
        let host = host.trim_matches(['[', ']']);
        let is_host =
            host.parse::<IpAddr>().map_or(host.parse::<HostName>().is_ok(), |ip| !ip.is_unspecified());
        if is_host && port != Some(0) {
            return Ok(RedisAdvertise { host: host.into(), port });
        }
        Err(ValueError(
            "must be a host that clients can reach, or host:port, for example cache.example".into(),
        ))
    }
}

/// The further ports for Redis clients.
#[derive(Clone, Debug)]
pub struct RedisConfig {
    /// Where clients of Sentinel connect.
    pub sentinel: Option<SocketAddr>,
    /// The name of the master.
    pub sentinel_name: String,
    /// Where clients of Redis Cluster connect.
    pub cluster: Option<SocketAddr>,
    advertise: Option<RedisAdvertise>,
}

impl RedisArgs {
    pub(super) fn resolve(&self) -> Result<RedisConfig, ConfigError> {
        let resolve = |listen: &Option<Listen>, flag| {
            listen.as_ref().map(|listen| listen.0.resolve(flag).map(|all| all[0])).transpose()
        };
        let sentinel = resolve(&self.redis_sentinel_listen, "redis-sentinel-listen")?;
        let cluster = resolve(&self.redis_cluster_listen, "redis-cluster-listen")?;
        match (&self.redis_advertise, sentinel, cluster) {
            (Some(RedisAdvertise { host, .. }), None, None) => {
                let reason = "only --redis-sentinel-listen and --redis-cluster-listen tell an address; add one of them";
                return Err(bad("redis-advertise", host, reason));
            }
            (Some(RedisAdvertise { host, port: Some(port) }), Some(_), Some(_)) => {
                let reason =
                    "one port cannot serve clients of Sentinel and of Redis Cluster; name the host alone";
                return Err(bad("redis-advertise", &format!("{host}:{port}"), reason));
            }
            _ => {}
        }
        let sentinel_name = self.redis_sentinel_name.as_str().into();
        Ok(RedisConfig { sentinel, sentinel_name, cluster, advertise: self.redis_advertise.clone() })
    }
}

impl RedisConfig {
    /// The addresses that clients are told by a node with this advertised address, and with its further ports bound at these.
    #[must_use]
    pub fn endpoints(
        &self,
        node: SocketAddr,
        sentinel: Option<SocketAddr>,
        cluster: Option<SocketAddr>,
    ) -> Endpoints {
        let told = |bound: SocketAddr, port: Option<u16>| {
            let ip = if bound.ip().is_unspecified() { node.ip() } else { bound.ip() };
            let host = self.advertise.as_ref().map_or_else(|| ip.to_string(), |told| told.host.clone());
            (host, port.unwrap_or(bound.port()))
        };
        let port = self.advertise.as_ref().and_then(|told| told.port);
        Endpoints {
            plain: told(node, port),
            sentinel: sentinel.map(|bound| told(bound, None)),
            cluster: cluster.map(|bound| told(bound, port)),
        }
    }
}
