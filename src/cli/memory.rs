//! `shoal memory`: prints the key prefixes that take the most memory.

use clap::Args;

use super::samples::Samples;
use super::{Failure, Target, output};
use crate::client::PrefixUsage;
use crate::config::Count;

#[derive(Args, Debug)]
pub(super) struct MemoryArgs {
    /// Break down only the keys that start with this prefix
    #[arg(default_value = "", hide_default_value = true)]
    prefix: String,
    /// Number of prefixes to show: 1 to 100
    #[arg(long, value_name = "N", default_value = "20")]
    limit: Count<1, 100>,
    #[command(flatten)]
    target: Target,
}

pub(super) async fn run(args: &MemoryArgs) -> Result<(), Failure> {
    let client = args.target.cluster()?;
    let prefixes = client
        .largest_prefixes(&args.prefix, args.limit.get())
        .await?;
    let samples = Samples::fetch(&client).await?;
    let [used, limit] =
        ["shoal_store_bytes", "shoal_store_max_bytes"].map(|name| samples.sum(name, &[]));

    let row = |PrefixUsage {
                   prefix,
                   bytes,
                   entries,
               }| {
        let name = if prefix == args.prefix {
            format!("{prefix}(other keys)")
        } else {
            prefix
        };
        [
            output::size(bytes as f64),
            output::percent(bytes as f64 / used),
            entries.to_string(),
            name,
        ]
    };
    let table = output::table(
        ["MEMORY", "SHARE", "ENTRIES", "PREFIX"],
        prefixes.into_iter().map(row),
    );

    let [used, limit] = [used, limit].map(output::size);
    output::line(&format!(
        "{table}{used} of {limit} used; estimated from a sample, counting each replica"
    ))
    .await
}
