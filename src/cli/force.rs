//! `shoal force`: declares the nodes gone for which a node waits.

use super::{Failure, Target, output};
use crate::wording;

pub(super) async fn run(target: &Target) -> Result<(), Failure> {
    let gone = target.single_node_client()?.force().await?;
    let nodes = if gone.is_empty() {
        "the absent seeds".into()
    } else {
        wording::names(gone.iter().map(|node| output::escaped(node)))
    };
    output::line(&format!("declared gone: {nodes}")).await
}
