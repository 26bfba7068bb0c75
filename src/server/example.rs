//! Runs a node for doctests.

use std::fmt::Debug;
use std::sync::Arc;

use clap::Parser;

use super::{Server, bind, start};
use crate::config::{Config, NodeArgs};
use crate::runtime::{NodeClock, Threads};
use crate::security::{Security, SecurityConfig};

#[derive(Parser)]
struct Command {
    #[command(flatten)]
    node: NodeArgs,
}

/// Starts a node and runs `example` with its address.
///
/// # Panics
/// Panics if the node fails to start or the example returns an error.
pub fn example<E: Debug>(example: impl AsyncFnOnce(String) -> Result<(), E>) {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .expect("runtime should start");
    runtime.block_on(async {
        let server = start_alone(Threads::default()).await;
        server
            .node()
            .moves
            .rebalance()
            .await
            .expect("the node should take all slots");
        example(server.address().to_string())
            .await
            .expect("example should succeed");
    });
}

/// Starts a small cluster of one node on a free port.
pub(super) async fn start_alone(threads: Threads) -> Server {
    let args =
        Command::parse_from(["node", "--listen", "127.0.0.1:0", "--max-memory", "16MiB"]).node;
    let config = Config::try_from(&args).expect("example configuration should be valid");
    let security = Arc::new(
        Security::load(SecurityConfig::default())
            .expect("default security configuration should load"),
    );
    let bound = bind(&config, threads).await.expect("a port should be free");
    let server = start(
        config,
        security,
        bound,
        NodeClock::system(),
        &mut rand::rng(),
    );
    server.node().lifecycle().joined().await;
    server
}
