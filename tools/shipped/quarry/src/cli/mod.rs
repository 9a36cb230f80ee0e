//! Subcommands, flags and their defaults.
//!
//! `command` lists the subcommands, `common` has the arguments that they share, and `urls` resolves `quarry://` URLs
//! among their keys. Each other file has the arguments of the subcommands that it is named for.

mod checkpoints;
mod cluster;
mod command;
mod common;
mod gateway;
mod keys;
mod multipart;
mod namespaces;
mod objects;
mod up;
mod urls;
mod values;
mod weights;

pub(crate) use checkpoints::{CheckpointCommand, CheckpointLsArgs, PruneArgs};
pub(crate) use cluster::{ClusterCommand, ClusterKeysArgs, FilesArgs, InstallArgs, PodArgs};
pub(crate) use command::{Cli, Command, TopArgs};
use common::hold;
pub(crate) use common::{Connect, InNamespace};
pub(crate) use gateway::{AccessKeyCommand, GatewayArgs};
pub(crate) use keys::{KeysCommand, RevokeArgs, ValidityArgs};
pub(crate) use multipart::MultipartCommand;
pub(crate) use namespaces::{ClassArg, NamespaceCommand, PurgeArgs, SetArgs};
pub(crate) use objects::{
    ByteRange, CopyArgs, MoveArgs, OriginCommand, PersistArgs, PolicyArgs, SyncArgs, TransferArgs, UploadArgs,
};
pub(crate) use quarry_tools_common::key_form::KeyForm;
pub(crate) use up::UpArgs;
pub(crate) use values::{CatArgs, ExistsArgs, GetArgs, ListArgs, ProgressArgs, PutArgs, RmArgs, StatArgs};
pub(crate) use weights::WeightsCommand;
