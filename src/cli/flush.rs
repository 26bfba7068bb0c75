//! `shoal flush`: deletes all keys with a prefix.

use clap::Args;

use super::{Failure, Target};

#[derive(Args, Debug)]
pub(super) struct FlushArgs {
    /// Key prefix; use '' to delete all keys
    prefix: String,
    #[command(flatten)]
    target: Target,
}

pub(super) async fn run(args: &FlushArgs) -> Result<(), Failure> {
    Ok(args.target.cluster()?.flush(&args.prefix).await?)
}
