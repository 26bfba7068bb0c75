//! `shoal list`: prints keys.

use clap::Args;

use super::{Failure, Target, output};

/// About how much is written at a time.
const WRITTEN_BYTES: usize = 64 << 10;

#[derive(Args, Debug)]
pub(super) struct ListArgs {
    /// Print only keys that begin with this
    #[arg(default_value = "", hide_default_value = true)]
    prefix: String,
    /// End each key with a NUL character instead of a line break, and print it as it is. For `xargs -0` and other programs
    #[arg(short = '0', long)]
    null: bool,
    #[command(flatten)]
    target: Target,
}

pub(super) async fn run(args: &ListArgs) -> Result<(), Failure> {
    let mut keys = args.target.cluster()?.keys(&args.prefix);
    let mut lines = Vec::new();
    while let Some(key) = keys.next_bytes().await? {
        if args.null {
            lines.extend(key);
            lines.push(0);
        } else {
            for part in key.utf8_chunks() {
                lines.extend(output::escaped(part.valid()).bytes().chain(part.invalid().escape_ascii()));
            }
            lines.push(b'\n');
        }
        if lines.len() > WRITTEN_BYTES {
            output::write(std::mem::take(&mut lines)).await?;
        }
    }
    output::write(lines).await
}
