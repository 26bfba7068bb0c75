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
    let (client, not_found) = (args.target.client().await?, || {
        Failure::Refused(format!("{:?} not found", args.key))
    });
    let hit = match args.wait {
        Some(wait) => client.wait_for(&args.key, wait.duration()).await?,
        None => client.get(&args.key).await?,
    };
    let mut hit = hit.ok_or_else(not_found)?;
    output::write(&hit.value).await?;
    while let Some(cursor) = hit.next_cursor {
        hit = client
            .get_page(&args.key, cursor)
            .await?
            .ok_or_else(not_found)?;
        output::write([b"\n", &hit.value[..]].concat()).await?;
    }
    if io::stdout().is_terminal() {
        output::write("\n").await
    } else {
        Ok(())
    }
}
