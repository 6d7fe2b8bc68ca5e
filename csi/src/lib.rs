//! The Kubernetes CSI driver.

mod messages;
