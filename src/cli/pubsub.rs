//! `shoal publish` and `shoal subscribe`.

use clap::Args;

use super::{Failure, Target, output, put};

#[derive(Args, Debug)]
pub(super) struct PublishArgs {
    /// Channel to publish to
    channel: String,
    /// Message to publish; use - to read the message from stdin
    message: String,
    #[command(flatten)]
    target: Target,
}

#[derive(Args, Debug)]
pub(super) struct SubscribeArgs {
    /// Channels to subscribe to
    #[arg(value_name = "CHANNEL", required_unless_present = "patterns")]
    channels: Vec<String>,
    /// Also subscribe to the channels that match this glob pattern; can be repeated
    #[arg(long = "pattern", value_name = "GLOB")]
    patterns: Vec<String>,
    #[command(flatten)]
    target: Target,
}

pub(super) async fn publish(args: PublishArgs) -> Result<(), Failure> {
    let receivers = args
        .target
        .cluster()?
        .publish(&args.channel, put::argument_or_stdin(args.message)?)
        .await?;
    output::line(&receivers.to_string()).await
}

pub(super) async fn subscribe(args: &SubscribeArgs) -> Result<(), Failure> {
    let [channels, patterns] = [&args.channels, &args.patterns]
        .map(|names| Vec::from_iter(names.iter().map(String::as_str)));
    let mut subscription = args
        .target
        .cluster()?
        .subscribe(&channels, &patterns)
        .await?;
    loop {
        let message = subscription.next().await?;
        let [channel, data] = [message.channel, message.data]
            .map(|bytes| output::escaped(&String::from_utf8_lossy(&bytes)));
        output::write(format!("{channel}\t{data}\n")).await?;
    }
}
