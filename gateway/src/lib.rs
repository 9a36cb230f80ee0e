//! The S3 server in front of a cluster.
