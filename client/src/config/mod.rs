//! What a program gives its client: the cluster, the options, its locality, and its clocks and randomness.

pub(crate) mod cluster;
pub(crate) mod cluster_file;
pub(crate) mod host;
pub(crate) mod local_path;
pub(crate) mod locality;
pub(crate) mod options;
