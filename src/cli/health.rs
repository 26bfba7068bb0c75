//! `shoal health`: asks one node whether it is alive or ready, for the health checks of containers and scripts.

use clap::Args;

use super::{Failure, Target};

#[derive(Args, Debug)]
pub(super) struct HealthArgs {
    /// Ask whether the node is ready: it has joined, it does not leave, and no entry lacks a copy because of it. Without this
    /// flag: whether it is alive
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
        reasons => Err(Failure::Refused(format!("not ready: {}", reasons.join("; ")))),
    }
}
