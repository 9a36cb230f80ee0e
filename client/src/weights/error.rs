//! The errors of live weights.

use crate::error::{CallError, DeleteError, GetError, NamespaceError, PutError};
use quarry_head::{HeadError, VersionId, VersionName};
use quarry_proto::cause::Cause;

/// Why a call about weights failed.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum WeightsError {
    /// A name, a namespace or a tensor is unusable.
    #[error("{why}")]
    Invalid {
        /// The cause.
        why: String,
    },
    /// Another trainer has taken the model over, so this client can no longer change it.
    #[error("another trainer has taken over the model {model:?}: stop this one, or restart it to take the model back")]
    Fenced {
        /// The model's name.
        model: String,
    },
    /// A later attempt of this client has replaced this one, or the model was removed meanwhile.
    #[error("step {step} was not published, because a later publish or a removal of the model has replaced it")]
    Superseded {
        /// The step of the attempt.
        step: u64,
    },
    /// The step is lower than that of the current version.
    #[error(
        "the model is at step {current}, so step {step} would move its servers back: to do that, publish with rewind"
    )]
    StepBehind {
        /// The step to publish.
        step: u64,
        /// The step of the current version.
        current: u64,
    },
    /// The model does not have the version, or has none at all.
    #[error("the model {model:?} has no version{}", version.map_or_else(String::new, |it| format!(" {it}")))]
    NotFound {
        /// The model's name.
        model: String,
        /// The version that was asked for.
        version: Option<VersionId>,
    },
    /// No kept version has this step or tag.
    #[error("the model {model:?} keeps no version with the {} {name}", if name.pinned_step().is_some() { "step" } else { "tag" })]
    UnknownName {
        /// The model's name.
        model: String,
        /// The step or the tag.
        name: VersionName,
    },
    /// A model with tags cannot be removed.
    #[error("the model {model:?} has tagged versions: first remove the tags {}", tags.join(", "))]
    Tagged {
        /// The model's name.
        model: String,
        /// Its tags.
        tags: Vec<String>,
    },
    /// Some values of the version have no copy left.
    #[error(
        "version {version} is lost, because some of its values have no copy left: publish it again, or copy it back"
    )]
    Lost {
        /// The version.
        version: VersionId,
    },
    /// The namespace's quota has no space for the version.
    #[error(
        "{shortage}. A quota of {} MiB suffices, if the data nodes have space for six versions with all their copies",
        needed_bytes.div_ceil(1 << 20)
    )]
    NoSpace {
        /// The refusal of a put.
        shortage: PutError,
        /// A quota that suffices for this model, beside the namespace's other values.
        needed_bytes: u64,
    },
    /// So many servers will never take the current version that a wait for them cannot succeed.
    #[error("too many servers refuse version {version}: {servers}. Publish or activate a version that they can take")]
    Refused {
        /// The current version.
        version: VersionId,
        /// What the servers that lack it report.
        servers: String,
    },
    /// A wait has ended.
    #[error("{what}")]
    Timeout {
        /// What has not happened in time.
        what: String,
    },
    /// A head or a manifest is damaged, or has the format of a later release.
    #[error("{what} cannot be read by this release: {why}")]
    Unreadable {
        /// The record.
        what: &'static str,
        /// The cause.
        why: String,
    },
    /// The namespace cannot be opened, or the cluster's upgrade is unfinished.
    #[error(transparent)]
    Namespace(#[from] NamespaceError),
    /// A call to the meta nodes failed.
    #[error(transparent)]
    Call(CallError),
    /// A value was not written.
    #[error(transparent)]
    Put(#[from] PutError),
    /// A value was not read.
    #[error(transparent)]
    Get(#[from] GetError),
    /// A value was not deleted.
    #[error(transparent)]
    Delete(#[from] DeleteError),
}

impl WeightsError {
    pub(super) fn invalid(why: impl Into<String>) -> Self {
        Self::Invalid { why: why.into() }
    }

    /// The refusal of the head of `model`.
    pub(super) fn of_head(model: &str, error: HeadError) -> Self {
        let model = model.to_owned();
        match error {
            HeadError::Invalid(why) => Self::Invalid { why },
            HeadError::Fenced => Self::Fenced { model },
            HeadError::Superseded(step) => Self::Superseded { step },
            HeadError::StepBehind { step, current } => Self::StepBehind { step, current },
            HeadError::NotFound(VersionName::Id(id)) => Self::NotFound { model, version: Some(id) },
            HeadError::NotFound(name) => Self::UnknownName { model, name },
            HeadError::Tagged(tags) => Self::Tagged { model, tags },
            HeadError::Unreadable(why) => Self::Unreadable { what: "the model's head", why },
        }
    }
}

/// For a name that does not parse, or a head that does not decode.
impl From<HeadError> for WeightsError {
    fn from(error: HeadError) -> Self {
        Self::of_head("", error)
    }
}

impl From<CallError> for WeightsError {
    fn from(error: CallError) -> Self {
        match &error {
            CallError::Refused(it) if Cause::of(it) == Cause::StateVersion => NamespaceError::UpgradeUnfinished.into(),
            _ => Self::Call(error),
        }
    }
}
