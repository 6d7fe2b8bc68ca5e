//! What the disk alone shows of a volume's cluster. Nothing here joins the cluster or writes.

pub(crate) mod cluster_area;
pub(crate) mod presence;
