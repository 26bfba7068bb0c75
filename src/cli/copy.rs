//! `shoal copy`: copies keys between servers and files, and shows the progress.

use std::cell::Cell;
use std::io::{self, Write};
use std::num::NonZeroU32;
use std::path::{Path, PathBuf};

use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};

use super::{Failure, node, output, target};
use crate::copy::{Endpoint, Error, Key, Options, Outcome, Progress, copy};
use crate::security;

/// Where Debian, Red Hat and macOS keep the system's CA certificates.
const SYSTEM_CA_FILES: [&str; 3] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/cert.pem",
];

// clap does not parse the URLs, because its errors would print their passwords.
#[derive(Args, Debug)]
pub(super) struct CopyArgs {
    /// A redis:// or rediss:// URL, or a file. A URL that ends in /NUMBER selects one database
    /// instead of all
    source: String,
    /// A redis:// or rediss:// URL, or a file. Keys keep their database, unless both URLs end in
    /// /NUMBER
    target: String,
    /// Copy only the keys that match this glob pattern
    #[arg(long = "match", value_name = "PATTERN")]
    pattern: Option<String>,
    /// Overwrite the keys that the target has, or the target file
    #[arg(long)]
    replace: bool,
    /// Maximum number of keys per second; each page of a large value counts as one [default:
    /// unlimited]
    #[arg(long, value_name = "KEYS")]
    rate: Option<NonZeroU32>,
    /// File containing the source's password or API key, to keep it out of the process list
    #[arg(long, value_name = "FILE")]
    source_key_file: Option<PathBuf>,
    /// File containing the target's password or API key
    #[arg(long, value_name = "FILE")]
    target_key_file: Option<PathBuf>,
    /// CA certificates for verifying both servers, in PEM format [default: those of the system]
    #[arg(long, value_name = "FILE", env = "SHOAL_TLS_CA")]
    tls_ca: Option<PathBuf>,
    /// Client certificate in PEM format, for servers that require one
    #[arg(
        long,
        value_name = "FILE",
        env = "SHOAL_TLS_CERT",
        requires = "tls_key"
    )]
    tls_cert: Option<PathBuf>,
    /// Private key for --tls-cert, in PEM format
    #[arg(
        long,
        value_name = "FILE",
        env = "SHOAL_TLS_KEY",
        requires = "tls_cert"
    )]
    tls_key: Option<PathBuf>,
}

pub(super) async fn run(args: CopyArgs) -> Result<(), Failure> {
    let source = endpoint("source", &args.source, args.source_key_file.as_ref())?;
    let target = endpoint("target", &args.target, args.target_key_file.as_ref())?;

    let uses_tls = [&source, &target]
        .iter()
        .any(|side| matches!(side, Endpoint::Server(server) if server.uses_tls));
    let ca = args
        .tls_ca
        .as_deref()
        .or_else(|| SYSTEM_CA_FILES.iter().map(Path::new).find(|ca| ca.exists()));
    let identity = args.tls_cert.as_deref().zip(args.tls_key.as_deref());
    let tls = ca
        .filter(|_| uses_tls)
        .map(|ca| target::read_tls(ca, identity))
        .transpose()
        .map_err(usage)?;

    let options = Options {
        pattern: args.pattern,
        replaces: args.replace,
        keys_per_second: args.rate,
        tls,
    };

    let report = Report::new(&options);
    let result = tokio::select! {
        result = copy(&source, &target, &options, &report) => result.map_err(Failure::from),
        () = node::stop_signal() => Err(Failure::Refused("interrupted".into())),
    };
    report.bar.finish_and_clear();

    // After an error, a server keeps what was copied, but a file does not.
    if result.is_ok() || matches!(target, Endpoint::Server(_)) && report.bar.position() > 0 {
        output::line(&report.summary()).await?;
    }
    result?;
    if report.counts.failed.get() > 0 {
        return Err(Failure::Refused("not all keys were copied".into()));
    }
    Ok(())
}

fn endpoint(side: &str, text: &str, key_file: Option<&PathBuf>) -> Result<Endpoint, Failure> {
    let mut endpoint = text
        .parse()
        .map_err(|error| usage(format!("invalid {side}: {error}")))?;
    if matches!(endpoint, Endpoint::File(_)) && security::looks_like_secret(text) {
        return Err(usage(format!(
            "invalid {side}: expected a URL or a path, but got a secret"
        )));
    }
    if let (Endpoint::Server(server), Some(path)) = (&mut endpoint, key_file) {
        server.password = security::read_private_file(path)
            .map_err(usage)?
            .trim()
            .into();
    }
    Ok(endpoint)
}

fn usage(error: impl std::fmt::Display) -> Failure {
    Failure::Usage(error.to_string())
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        let message = output::escaped(&error.to_string());
        match error {
            Error::Usage(_) => Failure::Usage(message),
            Error::Unreachable(_) => Failure::Unreachable(message),
            Error::Refused(_) | Error::File(..) => Failure::Refused(message),
        }
    }
}

struct Report {
    bar: ProgressBar,
    counts: Counts,
}

#[derive(Default)]
struct Counts {
    copied: Cell<u64>,
    existing: Cell<u64>,
    expired: Cell<u64>,
    failed: Cell<u64>,
}

impl Report {
    fn new(options: &Options) -> Report {
        let template = match options.pattern {
            // The number of matching keys is unknown.
            Some(_) => "{spinner} {human_pos} keys",
            None => "{wide_bar} {human_pos} of {human_len} keys, {eta} left",
        };
        let style =
            ProgressStyle::with_template(template).expect("progress bar template should be valid");
        Report {
            bar: ProgressBar::no_length().with_style(style),
            counts: Counts::default(),
        }
    }

    fn summary(&self) -> String {
        format!(
            "{} copied, {} already in the target, {} expired or deleted, {} failed ({:.1} s)",
            self.counts.copied.get(),
            self.counts.existing.get(),
            self.counts.expired.get(),
            self.counts.failed.get(),
            self.bar.elapsed().as_secs_f64()
        )
    }
}

impl Progress for Report {
    fn start(&self, keys: u64) {
        self.bar.set_length(keys);
    }

    fn report(&self, key: &Key, outcome: Outcome) {
        let count = match outcome {
            Outcome::Copied => &self.counts.copied,
            Outcome::Exists => &self.counts.existing,
            Outcome::Expired => &self.counts.expired,
            Outcome::Failed(reason) => {
                self.warn(&format!("cannot copy {key}: {reason}"));
                &self.counts.failed
            }
        };
        count.set(count.get() + 1);
        self.bar.inc(1);
    }

    fn warn(&self, message: &str) {
        let _ = self
            .bar
            .suspend(|| writeln!(io::stderr(), "shoal: {}", output::escaped(message)));
    }
}
