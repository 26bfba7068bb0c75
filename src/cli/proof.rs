//! `shoal proof`: prints the signature header for one `/internal` request, for debugging.

use std::fs;
use std::path::PathBuf;

use clap::Args;
use rand::RngExt;

use super::{Failure, output};
use crate::config::SecurityArgs;
use crate::runtime::WallClock;
use crate::security::{self, PROOF_HEADER, SignedRequest};
use crate::types::NodeId;

#[derive(Args, Debug)]
pub(super) struct ProofArgs {
    /// ID of the node that will receive the request
    #[arg(long, value_name = "NAME")]
    to: String,
    /// HTTP method, such as GET or PUT
    method: String,
    /// Request path and query, exactly as sent
    path: String,
    /// File containing the request body [default: no body]
    #[arg(long, value_name = "FILE")]
    body: Option<PathBuf>,
    /// File containing the cluster secret [default: the value of SHOAL_CLUSTER_SECRET]
    #[arg(long, value_name = "FILE", env = "SHOAL_CLUSTER_SECRET_FILE")]
    cluster_secret_file: Option<PathBuf>,
    /// Cluster name
    #[arg(
        long,
        value_name = "NAME",
        default_value = "shoal",
        env = "SHOAL_CLUSTER"
    )]
    cluster: String,
}

pub(super) async fn run(args: ProofArgs) -> Result<(), Failure> {
    let usage = |error: &dyn std::fmt::Display| Failure::Usage(error.to_string());

    let security = SecurityArgs {
        cluster_secret_file: args.cluster_secret_file,
        ..SecurityArgs::default()
    };
    let source = security.secret().map_err(|error| usage(&error))?;
    let source = source.ok_or_else(|| {
        Failure::Usage(
            "a cluster secret is required: set --cluster-secret-file or SHOAL_CLUSTER_SECRET"
                .into(),
        )
    })?;
    let keyring = security::keyring(&source).map_err(|error| usage(&error))?;

    let body = args.body.as_ref().map(|path| {
        fs::read(path)
            .map_err(|error| Failure::Usage(format!("cannot read {}: {error}", path.display())))
    });
    let node = NodeId::parse(&args.to)
        .map_err(|error| Failure::Usage(format!("--to {:?}: {error}", args.to)))?;

    let call = SignedRequest {
        cluster: &args.cluster,
        node: &node,
        method: &args.method.to_uppercase(),
        target: &args.path,
    };
    let now = WallClock::system().now();
    let signature = call.sign(
        &keyring,
        &body.transpose()?.unwrap_or_default(),
        now,
        rand::rng().random(),
    );
    output::line(&format!("{PROOF_HEADER}: {signature}")).await
}
