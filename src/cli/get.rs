//! `shoal get`: writes a value to stdout. A collection is written as one line of JSON for each
//! page.

use std::io::{self, IsTerminal};

use clap::Args;

use super::{Failure, Target, output};
use crate::config::Span;

#[derive(Args, Debug)]
pub(super) struct GetArgs {
    /// Key to read
    key: String,
    /// Wait up to this long for the key to exist: 1s to 1h
    #[arg(long, value_name = "DURATION")]
    wait: Option<Span<1000, 3_600_000>>,
    #[command(flatten)]
    target: Target,
}

pub(super) async fn run(args: &GetArgs) -> Result<(), Failure> {
    let not_found = || Failure::Refused(format!("{:?} not found", args.key));
    let mut awaited = None;
    if let Some(wait) = args.wait {
        // The wait can outlast a node.
        let cluster = args.target.cluster()?;
        awaited = Some(cluster.wait_for(&args.key, wait.duration()).await?);
    }

    let client = args.target.client().await?;
    let hit = match awaited {
        Some(hit) => hit,
        None => client.get(&args.key).await?,
    };
    let mut hit = hit.ok_or_else(not_found)?;
    output::value(&hit.value).await?;
    while let Some(cursor) = hit.next_cursor {
        hit = client
            .get_page(&args.key, cursor)
            .await?
            .ok_or_else(not_found)?;
        output::value(&[b"\n", &hit.value[..]].concat()).await?;
    }
    if io::stdout().is_terminal() {
        output::write("\n").await
    } else {
        Ok(())
    }
}
