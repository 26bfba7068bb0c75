//! `GET /metrics`: Prometheus metrics for this node or for the whole cluster.

use std::collections::BTreeMap;

use axum::extract::{Query, State};
use futures_util::future::join_all;
use hyper::Uri;
use hyper::header::{CONTENT_TYPE, HeaderName};
use serde::Deserialize;

use crate::http::shared::error::ApiError;
use crate::http::shared::paths;
use crate::http::shared::state::HttpEdge;

/// The content type of the Prometheus text format.
pub(crate) const TEXT: &str = "text/plain; version=0.0.4";

/// The query parameters of `/metrics`. Unknown parameters are ignored, because Prometheus can be
/// configured to send extra ones.
#[derive(Deserialize)]
struct Params {
    #[serde(default)]
    cluster: bool,
}

pub(crate) async fn serve(
    State(edge): State<HttpEdge>,
    uri: Uri,
) -> Result<([(HeaderName, &'static str); 1], String), ApiError> {
    let params = Query::<Params>::try_from_uri(&uri);
    let Query(Params { cluster }) = params.map_err(|error| {
        ApiError::invalid(format!("{error}; use cluster=true or cluster=false"))
    })?;

    let local = edge.node.metrics.render(&edge.readings());
    let mut texts = vec![String::from_utf8_lossy(&local).into_owned()];
    if cluster {
        // Fetch the metrics of all other members. A member that does not respond is left out of the
        // output.
        let members = edge.node.members();
        let requests = members.peers().map(async |member| {
            let response = edge
                .node
                .admin_request(&member.node_id, paths::METRICS)
                .await
                .ok();
            response
                .filter(|(status, _)| *status == 200)
                .map(|(_, body)| String::from_utf8_lossy(&body).into_owned())
        });
        texts.extend(join_all(requests).await.into_iter().flatten());
    }

    let text = if texts.len() == 1 {
        texts.swap_remove(0)
    } else {
        merge(&texts)
    };
    Ok(([(CONTENT_TYPE, TEXT)], text))
}

/// Merges the Prometheus output of several nodes. The text format requires all samples of a metric
/// to be grouped under one `HELP` and `TYPE` header. Each sample has a label that identifies its
/// node.
fn merge(texts: &[String]) -> String {
    let mut metrics: BTreeMap<&str, (String, String)> = BTreeMap::new();
    for text in texts {
        let mut name = "";
        for line in text.lines() {
            if let Some(comment) = line.strip_prefix("# ") {
                let mut words = comment.split(' ').skip(1);
                name = words.next().unwrap_or_default();
            }

            let (header, samples) = metrics.entry(name).or_default();
            let part = if line.starts_with('#') {
                header
            } else {
                samples
            };
            // All nodes emit the same header lines, so deduplicate them.
            if !line.starts_with('#') || !part.contains(line) {
                part.push_str(line);
                part.push('\n');
            }
        }
    }

    metrics
        .into_values()
        .map(|(header, samples)| header + &samples)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merged_metrics_have_one_header_each() {
        let text = |node: &str| {
            format!(
                "# HELP a about a\n# TYPE a counter\na{{node=\"{node}\"}} 1\n# HELP b about b\n# TYPE b gauge\nb{{node=\"{node}\"}} 2\n"
            )
        };
        assert_eq!(
            merge(&[text("n1"), text("n2")]),
            "# HELP a about a\n# TYPE a counter\na{node=\"n1\"} 1\na{node=\"n2\"} 1\n\
             # HELP b about b\n# TYPE b gauge\nb{node=\"n1\"} 2\nb{node=\"n2\"} 2\n"
        );
    }
}
