//! `shoal get`: writes a value to stdout. A collection is written as one line of JSON for each
//! page.

use std::io::{self, IsTerminal};

use clap::Args;

use super::{Failure, Target, output};

#[derive(Args, Debug)]
pub(super) struct GetArgs {
    /// Key to read
    key: String,
    #[command(flatten)]
    target: Target,
}

pub(super) async fn run(args: &GetArgs) -> Result<(), Failure> {
    let (client, not_found) = (args.target.client().await?, || {
        Failure::Refused(format!("{:?} not found", args.key))
    });
    let mut hit = client.get(&args.key).await?.ok_or_else(not_found)?;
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
