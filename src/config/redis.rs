//! Flags for the Redis Sentinel and Redis Cluster ports. Standalone Redis clients use the
//! `--listen` port and need no flags.

use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use clap::Args;

use super::units::{ClusterName, HostName, HostPort, ValueError};
use super::{ConfigError, Listen, invalid_flag};
use crate::membership::Endpoints;

/// Ports for Redis Sentinel and Redis Cluster clients.
#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "Redis")]
pub struct RedisArgs {
    /// Address to listen on for Redis Sentinel clients: host:port or :port. All nodes name the same
    /// master to one client host [default: none]
    #[arg(long, value_name = "ADDR", env = "SHOAL_REDIS_SENTINEL_LISTEN")]
    pub redis_sentinel_listen: Option<Listen>,
    /// Master name for Redis Sentinel clients
    #[arg(
        long,
        value_name = "NAME",
        default_value = "mymaster",
        env = "SHOAL_REDIS_SENTINEL_NAME"
    )]
    pub redis_sentinel_name: ClusterName,
    /// Address to listen on for Redis Cluster clients: host:port or :port. Each node that sets this
    /// flag appears to clients as the master of its slots [default: none]
    #[arg(long, value_name = "ADDR", env = "SHOAL_REDIS_CLUSTER_LISTEN")]
    pub redis_cluster_listen: Option<Listen>,
    /// Host to advertise to Redis Sentinel and Redis Cluster clients. Use host:port to also set the
    /// port that clients send commands to. If both Sentinel and Cluster are enabled, specify only
    /// the host [default: the host of --advertise]
    #[arg(long, value_name = "ADDR", env = "SHOAL_REDIS_ADVERTISE")]
    pub redis_advertise: Option<RedisAdvertise>,
}

/// The value of `--redis-advertise`: a host with an optional port. The node passes the host to
/// clients without resolving it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RedisAdvertise {
    host: String,
    port: Option<u16>,
}

impl FromStr for RedisAdvertise {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<RedisAdvertise, ValueError> {
        let address = text.parse::<HostPort>().ok();
        let with_port = address
            .as_ref()
            .and_then(|address| address.as_str().rsplit_once(':'));
        let (host, port) = with_port.map_or((text, None), |(host, port)| (host, port.parse().ok()));
        let host = host.trim_matches(['[', ']']);
        let is_host = host
            .parse::<IpAddr>()
            .map_or(host.parse::<HostName>().is_ok(), |ip| !ip.is_unspecified());
        if is_host && port != Some(0) {
            return Ok(RedisAdvertise {
                host: host.into(),
                port,
            });
        }
        Err(ValueError(
            "must be a host or host:port that clients can reach, for example cache.example".into(),
        ))
    }
}

/// The additional ports for Redis clients.
#[derive(Clone, Debug)]
pub struct RedisConfig {
    /// The listen address for Redis Sentinel clients.
    pub sentinel: Option<SocketAddr>,
    /// The master name reported to Sentinel clients.
    pub sentinel_name: String,
    /// The listen address for Redis Cluster clients.
    pub cluster: Option<SocketAddr>,
    advertise: Option<RedisAdvertise>,
}

impl RedisArgs {
    pub(super) fn resolve(&self) -> Result<RedisConfig, ConfigError> {
        let resolve = |listen: &Option<Listen>, flag| {
            listen
                .as_ref()
                .map(|listen| listen.0.resolve(flag).map(|all| all[0]))
                .transpose()
        };
        let sentinel = resolve(&self.redis_sentinel_listen, "redis-sentinel-listen")?;
        let cluster = resolve(&self.redis_cluster_listen, "redis-cluster-listen")?;

        match (&self.redis_advertise, sentinel, cluster) {
            (Some(RedisAdvertise { host, .. }), None, None) => {
                let reason = "requires --redis-sentinel-listen or --redis-cluster-listen";
                return Err(invalid_flag("redis-advertise", host, reason));
            }
            (
                Some(RedisAdvertise {
                    host,
                    port: Some(port),
                }),
                Some(_),
                Some(_),
            ) => {
                let reason = "cannot include a port when both Sentinel and Redis Cluster are enabled; specify only the host";
                return Err(invalid_flag(
                    "redis-advertise",
                    &format!("{host}:{port}"),
                    reason,
                ));
            }
            _ => {}
        }

        let sentinel_name = self.redis_sentinel_name.as_str().into();
        Ok(RedisConfig {
            sentinel,
            sentinel_name,
            cluster,
            advertise: self.redis_advertise.clone(),
        })
    }
}

impl RedisConfig {
    /// Returns the endpoints to advertise to Redis clients. `node` is the node's advertised
    /// address. `sentinel` and `cluster` are the bound addresses of the Sentinel and Redis Cluster
    /// listeners.
    #[must_use]
    pub fn endpoints(
        &self,
        node: SocketAddr,
        sentinel: Option<SocketAddr>,
        cluster: Option<SocketAddr>,
    ) -> Endpoints {
        let endpoint = |bound: SocketAddr, port: Option<u16>| {
            let ip = if bound.ip().is_unspecified() {
                node.ip()
            } else {
                bound.ip()
            };
            let host = self
                .advertise
                .as_ref()
                .map_or_else(|| ip.to_string(), |advertise| advertise.host.clone());
            (host, port.unwrap_or(bound.port()))
        };
        let port = self.advertise.as_ref().and_then(|advertise| advertise.port);
        Endpoints {
            plain: endpoint(node, port),
            sentinel: sentinel.map(|bound| endpoint(bound, None)),
            cluster: cluster.map(|bound| endpoint(bound, port)),
        }
    }
}
