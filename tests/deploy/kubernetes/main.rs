//! Tests the Helm chart and the plain manifests on a real Kubernetes cluster. Run with
//! `make test SUITE=kubernetes`.
//!
//! The test binary runs on the Kubernetes node that `cluster.sh` starts, so it reaches Services
//! through kube-proxy like a pod does. Tests spend most of their time waiting for pods, so they run
//! concurrently, each in its own namespace.

mod chart;
mod clients;
mod guide;
mod lifecycle;
mod locks;
mod monitoring;
mod namespace;
