//! `shoal put`: stores a value.

use std::io::{self, Read};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use clap::Args;
use serde_json::json;

use super::{Failure, Target};

#[derive(Args, Debug)]
pub(super) struct PutArgs {
    /// Key to write
    key: String,
    /// Value to store; use - to read the value from stdin
    value: String,
    /// Time to live in seconds [default: no expiry]
    #[arg(long, value_name = "SECONDS", value_parser = parse_seconds)]
    ttl: Option<Duration>,
    /// Media type to store with the value, which HTTP clients then receive raw instead of in JSON
    #[arg(long, value_name = "TYPE")]
    content_type: Option<String>,
    #[command(flatten)]
    target: Target,
}

fn parse_seconds(text: &str) -> Result<Duration, String> {
    let ttl = text.parse().ok().filter(|seconds: &f64| *seconds > 0.0);
    let ttl = ttl.and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
    ttl.ok_or_else(|| "must be a number of seconds greater than 0".into())
}

pub(super) async fn run(args: PutArgs) -> Result<(), Failure> {
    let value = argument_or_stdin(args.value)?;
    let (body, content_type) = match &args.content_type {
        Some(content_type) => (value, content_type.as_str()),
        // Only a JSON body stores a value without a content type.
        None => (
            json!({"value": BASE64.encode(value), "encoding": "base64"})
                .to_string()
                .into(),
            "application/json",
        ),
    };
    Ok(args
        .target
        .client()
        .await?
        .put(&args.key, body, content_type, args.ttl)
        .await?)
}

/// Returns the bytes of `argument`, or of stdin if it is `-`.
pub(super) fn argument_or_stdin(argument: String) -> Result<Vec<u8>, Failure> {
    if argument != "-" {
        return Ok(argument.into_bytes());
    }
    let mut value = Vec::new();
    let read = io::stdin().lock().read_to_end(&mut value);
    read.map_err(|error| Failure::Usage(format!("cannot read stdin: {error}")))?;
    Ok(value)
}
