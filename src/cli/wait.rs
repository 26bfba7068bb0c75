//! `shoal wait`: returns when enough nodes serve, for scripts that start nodes.

use std::time::Duration;

use clap::Args;
use tokio::time::{Instant, sleep};

use super::{Failure, Target};
use crate::client::{ClientError, Member, NodeClient};
use crate::config::Span;

/// The pause between two questions.
const PAUSE: Duration = Duration::from_millis(100);

#[derive(Args, Debug)]
pub(super) struct WaitArgs {
    /// Number of nodes that must be healthy and serve clients
    #[arg(long, value_name = "N", default_value = "1")]
    healthy: usize,
    /// Maximum time to wait: 0s to 1h
    #[arg(long, value_name = "DURATION", default_value = "60s")]
    timeout: Span<0, 3_600_000>,
    #[command(flatten)]
    target: Target,
}

pub(super) async fn run(args: &WaitArgs) -> Result<(), Failure> {
    let until = Instant::now() + args.timeout.duration();
    loop {
        let failure = match missing(&args.target.client().await?, args.healthy).await {
            Ok(None) => return Ok(()),
            Ok(Some(missing)) => Failure::Refused(missing),
            Err(error) => match error.into() {
                // The node may not have started yet. Other errors stay.
                unreachable @ Failure::Unreachable(_) => unreachable,
                other => return Err(other),
            },
        };
        if Instant::now() >= until {
            return Err(failure);
        }
        sleep(PAUSE).await;
    }
}

/// What is missing until the node is ready and `wanted` members serve with its ring; `None` if nothing is.
async fn missing(client: &NodeClient, wanted: usize) -> Result<Option<String>, ClientError> {
    let reasons = client.why_not_ready().await?;
    if !reasons.is_empty() {
        return Ok(Some(format!("not ready: {}", reasons.join("; "))));
    }
    let cluster = client.cluster().await?;
    let serves = |member: &&Member| {
        member.status == "healthy"
            && member.readiness.as_deref() == Some("serving")
            && member.ring.as_ref() == Some(&cluster.ring)
            && member.slots > 0
    };
    let serving = cluster.cluster_status.nodes.iter().filter(serves).count();
    Ok((serving < wanted).then(|| format!("{serving} of {wanted} members are healthy and serve")))
}
