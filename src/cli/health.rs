//! `shoal health`: checks one node's liveness or readiness, for container health checks and
//! scripts.

use clap::Args;

use super::{Failure, Target};

#[derive(Args, Debug)]
pub(super) struct HealthArgs {
    /// Check readiness instead of liveness. A node is ready if it has joined the cluster, has
    /// finished syncing entries with other nodes, and is not shutting down
    #[arg(long)]
    ready: bool,
    #[command(flatten)]
    target: Target,
}

pub(super) async fn run(args: &HealthArgs) -> Result<(), Failure> {
    let client = args.target.client().await?;
    if !args.ready {
        return Ok(client.alive().await?);
    }
    match &client.why_not_ready().await?[..] {
        [] => Ok(()),
        reasons => Err(Failure::Refused(format!(
            "not ready: {}",
            reasons.join("; ")
        ))),
    }
}
