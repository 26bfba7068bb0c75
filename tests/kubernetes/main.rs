//! The Helm chart and the plain manifests on a real Kubernetes: `make test-kubernetes`.
//!
//! This program runs on the node that `cluster.sh` starts, so it reaches Services through kube-proxy, as a pod does. Most of a test
//! is waiting for pods, so the tests run concurrently, each in a separate namespace.

mod chart;
mod clients;
mod guide;
mod lifecycle;
mod locks;
mod namespace;
