//! `shoal hot`: prints the most frequently requested keys.

use clap::Args;

use super::{Failure, Target, output};
use crate::config::Count;

#[derive(Args, Debug)]
pub(super) struct HotArgs {
    /// Number of keys to show: 1 to 100
    #[arg(long, value_name = "N", default_value = "20")]
    limit: Count<1, 100>,
    #[command(flatten)]
    target: Target,
}

pub(super) async fn run(args: &HotArgs) -> Result<(), Failure> {
    let mut text = format!("{:>12}{:>12}  KEY\n", "REQUESTS/S", "BYTES");
    for key in args.target.cluster()?.hot_keys(args.limit.get()).await? {
        text += &format!(
            "{:>12.1}{:>12}  {}\n",
            key.rate,
            key.bytes,
            output::escaped(&output::key(&key.key))
        );
    }
    output::write(text).await
}
