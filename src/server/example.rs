//! A node for the examples of the documentation.

use std::fmt::Debug;
use std::sync::Arc;

use clap::Parser;

use super::{bind, start};
use crate::config::{Config, NodeArgs};
use crate::runtime::NodeClock;
use crate::security::{Security, SecurityConfig};

#[derive(Parser)]
struct Command {
    #[command(flatten)]
    node: NodeArgs,
}

/// Runs an example with a node of its own, whose address it gets.
///
/// # Panics
/// If the example fails, or the node does not start.
pub fn example<E: Debug>(example: impl AsyncFnOnce(String) -> Result<(), E>) {
    let args = Command::parse_from(["node", "--listen", "127.0.0.1:0", "--max-memory", "16MiB"]).node;
    let config = Config::try_from(&args).expect("settings that fit together");
    let security = Arc::new(Security::load(SecurityConfig::default()).expect("no files to read"));
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().expect("threads");
    runtime.block_on(async {
        let bound = bind(&config).await.expect("a free port");
        let server = start(config, security, bound, NodeClock::system(), &mut rand::rng());
        server.node().joined().await;
        example(server.address().to_string()).await.expect("the example works");
    });
}
