//! `shoal slowlog`: prints the slowest of the commands in the slow logs of all nodes.

use clap::Args;

use super::samples::Samples;
use super::{Failure, Target, output};
use crate::client::SlowCommand;
use crate::config::Count;

#[derive(Args, Debug)]
pub(super) struct SlowlogArgs {
    /// Number of commands to show: 1 to 100
    #[arg(long, value_name = "N", default_value = "20")]
    limit: Count<1, 100>,
    #[command(flatten)]
    target: Target,
}

pub(super) async fn run(args: &SlowlogArgs) -> Result<(), Failure> {
    let client = args.target.cluster()?;
    let commands = client.slow_commands(args.limit.get()).await?;
    // For its warning about members that do not respond.
    Samples::fetch(&client).await?;
    if commands.is_empty() {
        return output::line("no command has taken as long as --slow-log-threshold").await;
    }
    let header = [
        "DURATION", "COMMAND", "CLIENT", "API KEY", "NODE", "TIME", "KEY",
    ];
    output::write(output::table(header, commands.into_iter().map(row))).await
}

fn row(slow: SlowCommand) -> [String; 7] {
    let calls = if slow.calls > 1 {
        format!(" ({} calls)", slow.calls)
    } else {
        String::new()
    };
    [
        output::duration(slow.duration_us as f64 / 1e6),
        format!(
            "{} {}",
            output::command(&slow.protocol, &slow.command),
            slow.subject
        )
        .trim_end()
        .to_string()
            + &calls,
        format!("{} {}", slow.client, slow.client_name)
            .trim_end()
            .into(),
        slow.api_key.unwrap_or_else(|| "-".into()),
        slow.node_id,
        slow.time,
        slow.key,
    ]
}
