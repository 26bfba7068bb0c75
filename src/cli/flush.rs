//! `shoal flush`: removes all keys with a prefix.

use clap::Args;

use super::{Failure, Target};

#[derive(Args, Debug)]
pub(super) struct FlushArgs {
    /// The beginning of the keys; '' for all keys
    prefix: String,
    #[command(flatten)]
    target: Target,
}

pub(super) async fn run(args: &FlushArgs) -> Result<(), Failure> {
    Ok(args.target.cluster()?.flush(&args.prefix).await?)
}
