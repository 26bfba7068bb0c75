//! `shoal list`: prints keys.

use clap::Args;

use super::{Failure, Target, output};

/// The output buffer is flushed to stdout when it exceeds this size.
const OUTPUT_BUFFER_BYTES: usize = 64 << 10;

#[derive(Args, Debug)]
pub(super) struct ListArgs {
    /// List only keys with this prefix
    #[arg(default_value = "", hide_default_value = true)]
    prefix: String,
    /// Print keys without escaping, and end each key with NUL instead of a newline (for `xargs -0`
    /// and similar tools)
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
                lines.extend(
                    output::escaped(part.valid())
                        .bytes()
                        .chain(part.invalid().escape_ascii()),
                );
            }
            lines.push(b'\n');
        }
        if lines.len() > OUTPUT_BUFFER_BYTES {
            output::write(std::mem::take(&mut lines)).await?;
        }
    }
    output::write(lines).await
}
