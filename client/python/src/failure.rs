//! Maps the client's errors to the exceptions in `quarry_store.errors`.

use pyo3::{IntoPyObjectExt as _, prelude::*};
use quarry_client::{
    CallError, ConnectError, DeleteError, GetError, NamespaceError, ObjectError, PinError, PutError, Refusal,
    blocks::BlockError, weights::WeightsError,
};

/// An exception class. Its Python name is the variant's name followed by `Error`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Kind {
    AlreadyExists,
    Closed,
    Configuration,
    Conflict,
    Deadline,
    Indeterminate,
    Integrity,
    InvalidArgument,
    Lost,
    NamespaceForbidden,
    NamespaceNotFound,
    NoSpace,
    ObjectNotFound,
    Origin,
    PinExpired,
    Refused,
    Unavailable,
    Untrusted,
    Upload,
    UploadTimeout,
    VersionNotFound,
}

/// An exception that can be created without the GIL.
#[derive(Clone, Debug)]
pub(crate) struct Exception {
    pub(crate) kind: Kind,
    pub(crate) message: String,
    pub(crate) retryable: bool,
}

impl Exception {
    pub(crate) fn new(kind: Kind, message: impl ToString) -> Self {
        let retryable = matches!(kind, Kind::Deadline | Kind::Indeterminate | Kind::Unavailable);
        Self { kind, message: message.to_string(), retryable }
    }

    pub(crate) fn invalid(message: impl ToString) -> Self {
        Self::new(Kind::InvalidArgument, message)
    }

    pub(crate) fn transient(kind: Kind, message: impl ToString) -> Self {
        Self { retryable: true, ..Self::new(kind, message) }
    }

    /// The exception, with `key` as its attribute.
    pub(crate) fn about(self, key: &Bound<'_, PyAny>) -> PyErr {
        let error = PyErr::from(self);
        error.value(key.py()).setattr("key", key).err().unwrap_or(error)
    }
}

impl<'py> IntoPyObject<'py> for Exception {
    type Target = PyAny;
    type Output = Bound<'py, PyAny>;
    type Error = PyErr;

    fn into_pyobject(self, py: Python<'py>) -> PyResult<Self::Output> {
        let class = py.import("quarry_store.errors")?.getattr(format!("{:?}Error", self.kind))?;
        let error = class.call1((self.message,))?;
        error.setattr("retryable", self.retryable)?;
        Ok(error)
    }
}

impl From<Exception> for PyErr {
    fn from(failure: Exception) -> Self {
        Python::attach(|py| failure.into_pyobject(py).map_or_else(|error| error, Self::from_value))
    }
}

/// One result of a batch. Python receives the value or an exception object.
pub(crate) struct Item<T>(Result<T, Exception>);

/// Converts the results of a batch.
pub(crate) fn items<T, U>(
    results: impl IntoIterator<Item = Result<T, impl Into<Exception>>>,
    convert: impl Fn(T) -> U,
) -> Vec<Item<U>> {
    results.into_iter().map(|result| Item(result.map(&convert).map_err(Into::into))).collect()
}

impl<'py, T: IntoPyObject<'py>> IntoPyObject<'py> for Item<T> {
    type Target = PyAny;
    type Output = Bound<'py, PyAny>;
    type Error = PyErr;

    fn into_pyobject(self, py: Python<'py>) -> PyResult<Self::Output> {
        self.0.map_or_else(|failure| failure.into_pyobject(py), |value| value.into_bound_py_any(py))
    }
}

impl From<CallError> for Exception {
    fn from(error: CallError) -> Self {
        let kind = match &error {
            CallError::Unreachable { .. } | CallError::Deadline { .. } => Kind::Deadline,
            CallError::Indeterminate { .. } => Kind::Indeterminate,
            CallError::Untrusted { .. } => Kind::Untrusted,
            CallError::UnknownNamespace { .. } => {
                return Self::new(Kind::NamespaceNotFound, format_args!("{error}, with `quarry namespace create`"));
            }
            CallError::NamespaceDeleted { .. } => Kind::NamespaceNotFound,
            CallError::NamespaceForbidden { .. } => Kind::NamespaceForbidden,
            CallError::Closed => Kind::Closed,
            CallError::Refused(refusal) => match **refusal {
                Refusal::NotLeader(_)
                | Refusal::NotReady(_)
                | Refusal::TooManyRequests(_)
                | Refusal::TooFewNodes(_) => Kind::Unavailable,
                Refusal::Indeterminate(_) => Kind::Indeterminate,
                Refusal::UnknownNamespace(_) => Kind::NamespaceNotFound,
                Refusal::NoSpace(_) => Kind::NoSpace,
                _ => Kind::Refused,
            },
            _ => Kind::Refused,
        };
        Self::new(kind, error)
    }
}

impl From<ConnectError> for Exception {
    fn from(error: ConnectError) -> Self {
        match error {
            ConnectError::Call(call) => call.into(),
            ConnectError::Option { .. } => Self::invalid(error),
            _ => Self::new(Kind::Configuration, error),
        }
    }
}

impl From<NamespaceError> for Exception {
    fn from(error: NamespaceError) -> Self {
        match error {
            NamespaceError::Call(call) => call.into(),
            NamespaceError::Exists { .. } => Self::new(Kind::AlreadyExists, error),
            NamespaceError::NotUploaded { .. } => Self::new(Kind::Conflict, error),
            NamespaceError::Pending { .. } => Self::new(Kind::Deadline, error),
            NamespaceError::UpgradeUnfinished => Self::new(Kind::Refused, error),
            _ => Self::invalid(error),
        }
    }
}

impl From<PutError> for Exception {
    fn from(error: PutError) -> Self {
        let kind = match error {
            PutError::Call(call) => return call.into(),
            PutError::StaleVersion { .. } => return Self::transient(Kind::Conflict, error),
            PutError::NoSpace { retry_after: Some(_), .. } => return Self::transient(Kind::NoSpace, error),
            PutError::NoSpace { .. } => Kind::NoSpace,
            PutError::Exists { .. } => Kind::AlreadyExists,
            PutError::CompareFailed { .. } => Kind::Conflict,
            PutError::Indeterminate { .. } => Kind::Indeterminate,
            PutError::TooFewHolders { .. } => Kind::Unavailable,
            PutError::Deadline { .. } => Kind::Deadline,
            PutError::ClockAhead { .. } | PutError::Fabric(_) => Kind::Configuration,
            PutError::InvalidKey(_) | PutError::TooLarge { .. } | PutError::InvalidOption { .. } => {
                Kind::InvalidArgument
            }
            _ => Kind::Refused,
        };
        Self::new(kind, error)
    }
}

impl From<GetError> for Exception {
    fn from(error: GetError) -> Self {
        let kind = match error {
            GetError::Call(call) => return call.into(),
            GetError::InvalidKey(_) | GetError::BufferTooSmall { .. } => Kind::InvalidArgument,
            GetError::Corrupt { .. } => Kind::Integrity,
            GetError::Unreachable { .. } | GetError::NotResident | GetError::Waiting { .. } => Kind::Unavailable,
            GetError::PinOver => Kind::PinExpired,
            GetError::Deadline { .. } => Kind::Deadline,
            GetError::Fabric(_) => Kind::Configuration,
            GetError::Lost { .. } => Kind::Lost,
            _ => Kind::Refused,
        };
        Self::new(kind, error)
    }
}

impl From<PinError> for Exception {
    fn from(error: PinError) -> Self {
        match error {
            PinError::Call(call) => call.into(),
            // Python's pins renew themselves, so waiting frees none.
            PinError::TooMany { resource, limit, .. } => {
                Self::new(Kind::NoSpace, format_args!("{resource} are limited to {limit}: release some"))
            }
            PinError::NotResident { .. } => Self::transient(Kind::NoSpace, error),
            PinError::Over => Self::new(Kind::PinExpired, error),
            _ => Self::invalid(error),
        }
    }
}

impl From<DeleteError> for Exception {
    fn from(error: DeleteError) -> Self {
        match error {
            DeleteError::Call(call) => call.into(),
            DeleteError::CompareFailed { .. } => Self::new(Kind::Conflict, error),
            DeleteError::Indeterminate { .. } => Self::new(Kind::Indeterminate, error),
            _ => Self::invalid(error),
        }
    }
}

impl From<BlockError> for Exception {
    fn from(error: BlockError) -> Self {
        match error {
            BlockError::Connect(connect) => connect.into(),
            BlockError::Namespace(namespace) => namespace.into(),
            BlockError::Call(call) => call.into(),
            BlockError::Get(get) => get.into(),
            BlockError::Put(put) => put.into(),
            BlockError::Pin(pin) => pin.into(),
            BlockError::Delete(delete) => delete.into(),
            BlockError::NotCache { .. } => Self::new(Kind::Configuration, error),
            BlockError::Skipped { .. } => Self::new(Kind::Unavailable, error),
            BlockError::Lapsed => Self::new(Kind::PinExpired, error),
            BlockError::Queued { .. } | BlockError::Busy { .. } => Self::new(Kind::Deadline, error),
            BlockError::TooManyJobs { .. } | BlockError::Full { .. } | BlockError::Limited => {
                Self::transient(Kind::NoSpace, error)
            }
            _ => Self::invalid(error),
        }
    }
}

impl From<WeightsError> for Exception {
    fn from(error: WeightsError) -> Self {
        let kind = match error {
            WeightsError::Namespace(namespace) => return namespace.into(),
            WeightsError::Call(call) => return call.into(),
            WeightsError::Put(put) => return put.into(),
            WeightsError::Get(get) => return get.into(),
            WeightsError::Delete(delete) => return delete.into(),
            WeightsError::Invalid { .. } => Kind::InvalidArgument,
            WeightsError::Fenced { .. }
            | WeightsError::Superseded { .. }
            | WeightsError::StepBehind { .. }
            | WeightsError::Tagged { .. } => Kind::Conflict,
            WeightsError::NotFound { .. } | WeightsError::UnknownName { .. } => Kind::VersionNotFound,
            WeightsError::Lost { .. } => Kind::Lost,
            WeightsError::NoSpace { shortage: PutError::NoSpace { retry_after: Some(_), .. }, .. } => {
                return Self::transient(Kind::NoSpace, error);
            }
            WeightsError::NoSpace { .. } => Kind::NoSpace,
            WeightsError::Timeout { .. } => Kind::Deadline,
            _ => Kind::Refused,
        };
        Self::new(kind, error)
    }
}

impl From<ObjectError> for Exception {
    fn from(error: ObjectError) -> Self {
        let retryable = error.is_retryable();
        let kind = match error {
            ObjectError::Call(call) => return call.into(),
            ObjectError::Put(put) => return put.into(),
            ObjectError::Get(get) => return get.into(),
            ObjectError::Namespace(namespace) => return namespace.into(),
            ObjectError::InvalidKey(_)
            | ObjectError::InvalidOption { .. }
            | ObjectError::InvalidPart { .. }
            | ObjectError::TooLarge { .. }
            | ObjectError::NotObjects { .. }
            | ObjectError::Source(_) => Kind::InvalidArgument,
            ObjectError::Exists { .. } => Kind::AlreadyExists,
            ObjectError::VersionMismatch { .. }
            | ObjectError::DeletePending { .. }
            | ObjectError::Deleted { .. }
            | ObjectError::Changed { .. } => Kind::Conflict,
            ObjectError::Indeterminate { .. } => Kind::Indeterminate,
            ObjectError::NotFound { .. } | ObjectError::NoSuchUpload { .. } => Kind::ObjectNotFound,
            ObjectError::UploadTimeout { .. } => Kind::UploadTimeout,
            ObjectError::Stored { ref cause, .. } if cause.is_retryable() => Kind::UploadTimeout,
            ObjectError::Stored { .. } | ObjectError::NotUploaded { .. } => Kind::Upload,
            ObjectError::Expired { .. } | ObjectError::Lost { .. } => Kind::Lost,
            ObjectError::Corrupt { .. } => Kind::Integrity,
            _ if retryable => Kind::Unavailable,
            ObjectError::Origin(_) | ObjectError::DeleteRefused { .. } => Kind::Origin,
            _ => Kind::Refused,
        };
        Self { retryable, ..Self::new(kind, error) }
    }
}
