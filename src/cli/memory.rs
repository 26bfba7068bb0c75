//! `shoal memory`: prints the key prefixes and the keys that take the most memory.

use clap::Args;

use super::samples::Samples;
use super::{Failure, Target, output};
use crate::client::PrefixUsage;
use crate::config::Count;

#[derive(Args, Debug)]
pub(super) struct MemoryArgs {
    /// Break down only the keys that start with this prefix, in which * stands for an ID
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

    let nodes = samples.values_of("shoal_store_bytes", &[], "node").len() as f64;
    let replicas = nodes.min(samples.sum("shoal_copies", &[]) / nodes);

    let row = |usage: PrefixUsage| {
        let name = match usage.prefix {
            key if usage.is_key => format!("{} (one key)", output::key(&key)),
            prefix if prefix == args.prefix => format!("{prefix}(other keys)"),
            prefix => output::key(&prefix),
        };
        [
            output::size(usage.bytes as f64),
            output::percent(usage.bytes as f64 * replicas / used),
            usage.entries.to_string(),
            name,
        ]
    };
    let table = output::table(
        ["MEMORY", "SHARE", "KEYS", "PREFIX"],
        prefixes.into_iter().map(row),
    );

    let [used, limit] = [used, limit].map(output::size);
    let replicas = output::count(replicas as u64, "replica");
    output::line(&format!(
        "{table}estimated from a sample, for one replica; with {replicas}, {used} of {limit} are used"
    ))
    .await
}
