//! Output formats, error reports and exit codes that all commands share.
//!
//! This module maps errors to exit codes and hints. Each command decides what counts as an error.

use crate::stderr;
use clap::{ValueEnum, error::ErrorKind};
use quarry_client::{
    CallError, ClusterError, ConnectError, DeleteError, GetError, NamespaceError, ObjectError, OriginFailureKind,
    PutError, UploadState, weights::WeightsError,
};
use quarry_proto::{refusal::Refusal, v1::node_refused::Reason};
use serde_json::{Value, json};
use std::{error::Error, ffi::OsString, io, path::Path, process::ExitCode};

/// The exit code section of every `--help`.
pub const CODES_HELP: &str = "\
Exit codes:
  0  done
  1  error
  2  wrong usage
  3  not found: no such key, namespace, node, group or file
  4  conflict: exists already, a node number that was used before, another version is current
  5  no space
  6  unavailable, or deadline exceeded
  7  the credentials are limited to other namespaces

With -o json an error is one line of JSON on standard error:
  {\"error\": {\"code\": \"not_found\", \"exit_code\": 3, \"message\": .., \"hint\": .. or null}}";

/// The output format of a command.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Format {
    /// Human-readable text.
    #[default]
    Text,
    /// One JSON document, or one per line if there are several.
    Json,
}

/// The exit code of a failed command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum Code {
    /// Any other error.
    Error = 1,
    /// The command line is invalid.
    Usage = 2,
    /// There is no such key, namespace, node, group or file.
    NotFound = 3,
    /// The item already exists, a node number was used before, or another version is current.
    Conflict = 4,
    /// No memory or disk is left.
    NoSpace = 5,
    /// The cluster is unreachable, overloaded or not ready, or the deadline passed. A retry may succeed.
    Unavailable = 6,
    /// The credentials are limited to other namespaces.
    NamespaceForbidden = 7,
}

impl Code {
    /// The name of the code in JSON output.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Error => "error",
            Self::Usage => "usage",
            Self::NotFound => "not_found",
            Self::Conflict => "conflict",
            Self::NoSpace => "no_space",
            Self::Unavailable => "unavailable",
            Self::NamespaceForbidden => "namespace_forbidden",
        }
    }
}

impl From<Code> for ExitCode {
    fn from(code: Code) -> Self {
        Self::from(code as u8)
    }
}

/// A command's error, with an exit code and an optional hint.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub struct Failure {
    /// The exit code.
    pub code: Code,
    message: String,
    hint: Option<String>,
    is_of_listing: bool,
}

impl Failure {
    /// Creates a failure with the default hint for `code`.
    pub fn new(code: Code, message: impl ToString) -> Self {
        let hint = match code {
            Code::Unavailable => {
                Some("quarry doctor --cluster FILE shows which processes respond; --timeout waits longer".to_owned())
            }
            Code::NoSpace => Some(
                "quarry top shows what is free; more data nodes help only if their memory or journals are full"
                    .to_owned(),
            ),
            Code::Error | Code::Usage | Code::NotFound | Code::Conflict | Code::NamespaceForbidden => None,
        };
        Self { code, message: message.to_string(), hint, is_of_listing: false }
    }
    /// Creates a failure with [`Code::Error`].
    pub fn error(message: impl ToString) -> Self {
        Self::new(Code::Error, message)
    }
    /// Derives the code from the root cause if that is an I/O error: a missing file gives [`Code::NotFound`].
    pub fn of(error: impl Error + 'static) -> Self {
        let mut deepest: &(dyn Error + 'static) = &error;
        while let Some(source) = deepest.source() {
            deepest = source;
        }
        match deepest.downcast_ref::<io::Error>() {
            Some(cause) => Self::of_local_io(cause, &error),
            None => Self::error(&error),
        }
    }
    /// Creates a failure from an I/O error on `path`.
    pub fn of_file(path: &Path, error: &io::Error) -> Self {
        Self::of_local_io(error, format!("{}: {error}", path.display()))
    }
    /// For a local I/O error, "no space" refers to the disk, so the default hint about the cluster is replaced.
    fn of_local_io(error: &io::Error, message: impl ToString) -> Self {
        let failure = Self::new(of_io_error(error), message);
        if failure.code == Code::NoSpace { failure.hint(DISK_HINT) } else { failure }
    }
    /// Creates a failure for an invalid command line.
    pub fn usage(message: impl ToString) -> Self {
        Self::new(Code::Usage, message)
    }
    /// Sets the hint.
    #[must_use]
    pub fn hint(mut self, hint: impl ToString) -> Self {
        self.hint = Some(hint.to_string());
        self
    }

    /// Marks it as a failure to list a prefix or folder, so that a summary does not count it as a failed key.
    #[must_use]
    pub fn of_listing(self) -> Self {
        Self { is_of_listing: true, ..self }
    }

    /// Whether it is the failure of a listing.
    #[must_use]
    pub const fn is_of_listing(&self) -> bool {
        self.is_of_listing
    }

    /// Rewrites the message, keeping the code and the hint.
    #[must_use]
    pub fn about(self, message: impl FnOnce(&str) -> String) -> Self {
        Self { message: message(&self.message), ..self }
    }

    /// The error object that `-o json` prints.
    #[must_use]
    pub fn json(&self) -> Value {
        let Self { code, message, hint, .. } = self;
        json!({ "error": { "code": code.name(), "exit_code": *code as u8, "message": message, "hint": hint } })
    }

    /// Prints the failure to standard error and returns its exit code.
    pub fn report(&self, program: &str, format: Format) -> ExitCode {
        stderr::line(self.text(program, format));
        self.code.into()
    }

    /// What [`Self::report`] prints.
    #[must_use]
    pub fn text(&self, program: &str, format: Format) -> String {
        match (format, &self.hint) {
            (Format::Json, _) => self.json().to_string(),
            (Format::Text, Some(hint)) => format!("{program}: {self}\n  hint: {hint}"),
            (Format::Text, None) => format!("{program}: {self}"),
        }
    }
}

/// Reports a parse error in the output format that the command line selects, or prints the requested help or version.
pub fn usage(error: &clap::Error, program: &str) -> ExitCode {
    if matches!(error.kind(), ErrorKind::DisplayHelp | ErrorKind::DisplayVersion) {
        // A closed pipe is not an error.
        let _ = error.print();
        return ExitCode::SUCCESS;
    }
    let message = error.to_string();
    let mut failure = Failure::usage(message.trim_start_matches("error: ").trim_end());
    // The line of usage names that option too.
    let missing = message.split("Usage:").next().unwrap_or_default();
    if error.kind() == ErrorKind::MissingRequiredArgument && missing.contains("--cluster") {
        failure = failure.hint(CLUSTER_HINT);
    }
    if wants_json(std::env::args_os()) {
        return failure.report(program, Format::Json);
    }
    // clap adds colours if standard error is a terminal.
    let _ = error.print();
    if let Some(hint) = &failure.hint {
        stderr::line(format_args!("\n  hint: {hint}"));
    }
    Code::Usage.into()
}

/// Whether a command line that failed to parse selects JSON output.
fn wants_json(words: impl IntoIterator<Item = OsString>) -> bool {
    let mut before = OsString::new();
    for word in words {
        if word == "--" {
            return false;
        }
        if word == "-ojson" || word == "-o=json" || word == "--output=json" {
            return true;
        }
        if word == "json" && (before == "-o" || before == "--output") {
            return true;
        }
        before = word;
    }
    false
}

/// Hint for a missing cluster file.
const CLUSTER_HINT: &str = "name the cluster file, or a quarry:// URL, with --cluster or QUARRY_CLUSTER; quarry up makes a cluster and prints the path of its file";
const FABRIC_HINT: &str = "run quarry doctor: it checks this machine and suggests fixes";

/// Hints for durable values that cannot be read.
const WAITING_HINT: &str = "start one of these data nodes with its folder; --timeout waits longer";
const LOST_HINT: &str = "quarry put --replace writes the key again, quarry rm deletes it";

/// Hints for objects.
const ORIGIN_HINT: &str = "quarry origin check tries the origin from every data node";
const MARKER_HINT: &str = "a marker is uploaded only after the versions that it names: if one is missing or replaced, put the marker again; otherwise mend the cause and repeat quarry persist";
const LOST_PAGE_HINT: &str = "no data node has all of the object: delete it with quarry rm, and copy it again";
const UPLOAD_HINT: &str = "the upload continues; quarry persist waits for it, and quarry stat shows its state";
const EXISTS_HINT: &str = "an object is created once, unless Quarry wrote it and the namespace has the option overwrite (quarry namespace set NAME --overwrite); quarry rm frees its key, and also deletes it from the origin";
const ORIGIN_ONLY_HINT: &str = "--include-origin-only also deletes objects that this cluster has no record of";
const DELETE_PENDING_HINT: &str = "the key is free once the origin confirms the delete; --timeout waits longer";
const DELETE_REFUSED_HINT: &str =
    "allow the delete in the origin; the cluster tries again every minute, and quarry rm does so at once";

/// Hints for clearing and deleting namespaces.
const NOT_UPLOADED_HINT: &str = "quarry persist -n NAME --prefix '' uploads them; --drop-unuploaded gives them up";
const PURGE_HINT: &str = "the cluster goes on by itself; --timeout waits longer, and quarry namespace delete --abandon-origin gives up an origin that is gone";

/// Hint for a full local disk.
const DISK_HINT: &str =
    "this machine's disk (or a quota on it) is full, not the cluster: free space there, or write elsewhere";

fn of_io_error(error: &io::Error) -> Code {
    match error.kind() {
        io::ErrorKind::NotFound => Code::NotFound,
        io::ErrorKind::AlreadyExists => Code::Conflict,
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => Code::NoSpace,
        _ => Code::Error,
    }
}

/// The exit code of a refusal. It is the same for every command.
#[must_use]
pub fn of_refusal(refusal: &Refusal) -> Code {
    match refusal {
        Refusal::NotLeader(_)
        | Refusal::NotReady(_)
        | Refusal::TooManyRequests(_)
        | Refusal::TooFewNodes(_)
        | Refusal::Indeterminate(_) => Code::Unavailable,
        Refusal::NoSpace(_) => Code::NoSpace,
        Refusal::UnknownNamespace(_) => Code::NotFound,
        Refusal::NamespaceExists(_) | Refusal::AlreadyBootstrapped(_) => Code::Conflict,
        Refusal::NodeRefused(it) => match it.reason() {
            Reason::Unknown | Reason::NotAMember | Reason::NotUnderWay => Code::NotFound,
            Reason::Retired | Reason::AlreadyMember | Reason::OtherRole | Reason::UnderWay => Code::Conflict,
            Reason::Silent | Reason::Behind | Reason::NoQuorum => Code::Unavailable,
            _ => Code::Error,
        },
        _ => Code::Error,
    }
}

fn of_call(error: &CallError) -> Code {
    match error {
        CallError::Unreachable { .. } | CallError::Deadline { .. } | CallError::Indeterminate { .. } => {
            Code::Unavailable
        }
        CallError::UnknownNamespace { .. } | CallError::NamespaceDeleted { .. } => Code::NotFound,
        CallError::NamespaceForbidden { .. } => Code::NamespaceForbidden,
        CallError::Refused(refusal) => of_refusal(refusal),
        _ => Code::Error,
    }
}

/// Creates a failure with the given message and with the code and hint of the failed call.
fn by_call(call: &CallError, message: &impl ToString) -> Failure {
    let failure = Failure::new(of_call(call), message.to_string());
    if failure.code == Code::NotFound {
        return failure.hint("quarry namespace create NAME makes a namespace, quarry namespace list shows all");
    }
    if let CallError::Refused(refusal) = call
        && matches!(**refusal, Refusal::TooManyRequests(_))
    {
        return failure
            .hint("quarry top shows the load; [limits] in that node's configuration sets the limits for clients");
    }
    failure
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        Self::of(error)
    }
}
impl From<ClusterError> for Failure {
    fn from(error: ClusterError) -> Self {
        let missing = matches!(error, ClusterError::File { .. });
        let failure = Self::of(error);
        if missing { failure.hint(CLUSTER_HINT) } else { failure }
    }
}
impl From<CallError> for Failure {
    fn from(error: CallError) -> Self {
        by_call(&error, &error)
    }
}
impl From<ConnectError> for Failure {
    fn from(error: ConnectError) -> Self {
        match &error {
            ConnectError::Call(call) => by_call(call, &error),
            ConnectError::Fabric(_) => Self::error(&error).hint(FABRIC_HINT),
            _ => Self::error(&error),
        }
    }
}
impl From<NamespaceError> for Failure {
    fn from(error: NamespaceError) -> Self {
        match &error {
            NamespaceError::Exists { .. } => Self::new(Code::Conflict, error),
            NamespaceError::NotUploaded { .. } => Self::new(Code::Conflict, error).hint(NOT_UPLOADED_HINT),
            NamespaceError::Pending { .. } => Self::new(Code::Unavailable, error).hint(PURGE_HINT),
            NamespaceError::Call(call) => by_call(call, &error),
            // `OriginNotEmpty` is no conflict: scripts take that code for a namespace that exists.
            _ => Self::error(error),
        }
    }
}
impl From<PutError> for Failure {
    fn from(error: PutError) -> Self {
        let code = match &error {
            PutError::Exists { .. } => {
                return Self::new(Code::Conflict, error).hint("--replace overwrites an existing key");
            }
            PutError::StaleVersion { .. } | PutError::CompareFailed { .. } => Code::Conflict,
            PutError::NoSpace { .. } => Code::NoSpace,
            PutError::InvalidOption { .. } => Code::Usage,
            PutError::TooFewHolders { .. } | PutError::Deadline { .. } | PutError::Indeterminate { .. } => {
                Code::Unavailable
            }
            PutError::Call(call) => return by_call(call, &error),
            PutError::Fabric(_) => return Self::error(&error).hint(FABRIC_HINT),
            _ => Code::Error,
        };
        Self::new(code, error)
    }
}
impl From<GetError> for Failure {
    fn from(error: GetError) -> Self {
        let code = match &error {
            GetError::Unreachable { .. } | GetError::NotResident | GetError::Deadline { .. } | GetError::PinOver => {
                Code::Unavailable
            }
            GetError::Waiting { .. } => return Self::new(Code::Unavailable, error).hint(WAITING_HINT),
            GetError::Lost { .. } => return Self::error(error).hint(LOST_HINT),
            GetError::Call(call) => return by_call(call, &error),
            GetError::Fabric(_) => return Self::error(&error).hint(FABRIC_HINT),
            _ => Code::Error,
        };
        Self::new(code, error)
    }
}
impl From<DeleteError> for Failure {
    fn from(error: DeleteError) -> Self {
        let code = match &error {
            DeleteError::CompareFailed { .. } => Code::Conflict,
            DeleteError::Indeterminate { .. } => Code::Unavailable,
            DeleteError::Call(call) => return by_call(call, &error),
            _ => Code::Error,
        };
        Self::new(code, error)
    }
}
impl From<WeightsError> for Failure {
    fn from(error: WeightsError) -> Self {
        let code = match error {
            WeightsError::Namespace(namespace) => return namespace.into(),
            WeightsError::Call(call) => return call.into(),
            WeightsError::Put(put) => return put.into(),
            WeightsError::Get(get) => return get.into(),
            WeightsError::Delete(delete) => return delete.into(),
            WeightsError::Invalid { .. } => Code::Usage,
            WeightsError::Fenced { .. }
            | WeightsError::Superseded { .. }
            | WeightsError::StepBehind { .. }
            | WeightsError::Tagged { .. } => Code::Conflict,
            WeightsError::NotFound { .. } | WeightsError::UnknownName { .. } => Code::NotFound,
            WeightsError::NoSpace { .. } => Code::NoSpace,
            WeightsError::Timeout { .. } => Code::Unavailable,
            _ => Code::Error,
        };
        Self::new(code, error)
    }
}
impl From<ObjectError> for Failure {
    fn from(error: ObjectError) -> Self {
        let (code, hint) = match &error {
            ObjectError::Put(put) => return put.clone().into(),
            ObjectError::Get(get) => return get.clone().into(),
            ObjectError::Namespace(namespace) => return namespace.clone().into(),
            ObjectError::Call(call) => return by_call(call, &error),
            ObjectError::Source(cause) => return Self::of_local_io(cause, &error),
            ObjectError::Stored { cause, .. } => return Self::from((**cause).clone()).about(|_| error.to_string()),
            ObjectError::InvalidKey(_) | ObjectError::InvalidOption { .. } | ObjectError::NotObjects { .. } => {
                (Code::Usage, None)
            }
            ObjectError::NotFound { .. } | ObjectError::Deleted { .. } | ObjectError::NoSuchUpload { .. } => {
                (Code::NotFound, None)
            }
            ObjectError::Exists { key, version } => {
                let place = if version.is_some() { "" } else { " in the origin" };
                return Self::new(Code::Conflict, format!("the object {key} exists already{place}")).hint(EXISTS_HINT);
            }
            ObjectError::VersionMismatch { .. } | ObjectError::Changed { .. } => (Code::Conflict, None),
            ObjectError::NotUploaded { stat } => match stat.state {
                Some(UploadState::Conflict) => (Code::Conflict, None),
                Some(UploadState::Failed) if stat.lost_page.is_some() => (Code::Error, Some(LOST_PAGE_HINT)),
                Some(UploadState::Failed) if stat.is_marker => (Code::Error, Some(MARKER_HINT)),
                Some(UploadState::Failed) => (Code::Error, Some(ORIGIN_HINT)),
                _ => (Code::Error, None),
            },
            ObjectError::UploadTimeout { .. } => (Code::Unavailable, Some(UPLOAD_HINT)),
            ObjectError::DeletePending { .. } => (Code::Unavailable, Some(DELETE_PENDING_HINT)),
            ObjectError::DeleteRefused { .. } => (Code::Error, Some(DELETE_REFUSED_HINT)),
            ObjectError::OnlyInOrigin { .. } => (Code::Error, Some(ORIGIN_ONLY_HINT)),
            ObjectError::Waiting { .. } => (Code::Unavailable, Some(WAITING_HINT)),
            ObjectError::Origin(failure) if failure.kind == OriginFailureKind::Unavailable => {
                (Code::Unavailable, Some(ORIGIN_HINT))
            }
            ObjectError::Origin(_) => (Code::Error, Some(ORIGIN_HINT)),
            other if other.is_retryable() => (Code::Unavailable, None),
            _ => (Code::Error, None),
        };
        let failure = Self::new(code, &error);
        match hint {
            Some(hint) => failure.hint(hint),
            None => failure,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_wire::version::Version;

    #[test]
    fn exit_codes_distinguish_conflict_no_space_and_unavailable() {
        let put = |error: PutError| Failure::from(error).code;
        assert_eq!(put(PutError::Exists { current: Version::default() }), Code::Conflict);
        assert_eq!(put(PutError::NoSpace { resource: "memory".into(), retry_after: None }), Code::NoSpace);
        assert_eq!(put(PutError::Deadline { last: String::new() }), Code::Unavailable);
        let unreachable = CallError::Unreachable { what: "metas".into(), last: String::new() };
        assert_eq!(Failure::from(ConnectError::Call(unreachable)).code, Code::Unavailable);
        let unknown = CallError::UnknownNamespace { what: "kv".into() };
        assert_eq!(put(PutError::Call(unknown.clone())), Code::NotFound);
        assert_eq!(Failure::from(GetError::Call(unknown)).code, Code::NotFound);
        assert_eq!(Failure::from(NamespaceError::Exists { name: "kv".into() }).code, Code::Conflict);
        assert_eq!(put(PutError::TooLarge { limit: 1, found: 2 }), Code::Error);
        assert_eq!(Failure::from(GetError::Waiting { holders: Vec::new() }).code, Code::Unavailable);
        assert_eq!(Failure::from(GetError::Lost { version: Version::default() }).code, Code::Error);
    }

    #[test]
    fn errors_of_objects_get_the_codes_of_their_causes() {
        let (code, key) = (|error| Failure::from(error).code, || quarry_client::ObjectKey::new("a").unwrap());
        assert_eq!(code(ObjectError::Exists { key: key(), version: None }), Code::Conflict);
        assert_eq!(code(ObjectError::NotFound { key: key() }), Code::NotFound);
        assert_eq!(code(ObjectError::SessionEnded { key: key() }), Code::Unavailable);
        assert_eq!(code(ObjectError::Lost { key: key(), page: 0 }), Code::Error);
        assert_eq!(code(PutError::NoSpace { resource: "journals".into(), retry_after: None }.into()), Code::NoSpace);
        assert_eq!(code(CallError::UnknownNamespace { what: "saved".into() }.into()), Code::NotFound);
    }

    #[test]
    fn a_full_disk_and_a_full_cluster_get_different_hints() {
        let full = || io::Error::from(io::ErrorKind::StorageFull);
        let quota = io::Error::from(io::ErrorKind::QuotaExceeded);
        for failure in [Failure::from(full()), Failure::of_file(Path::new("f"), &quota)] {
            assert_eq!((failure.code, failure.hint.as_deref()), (Code::NoSpace, Some(DISK_HINT)), "{failure}");
        }
        let cluster = Failure::from(PutError::NoSpace { resource: "memory".into(), retry_after: None });
        assert!(cluster.code == Code::NoSpace && cluster.hint.unwrap().contains("quarry top"));
    }

    #[test]
    fn a_failure_is_one_json_line_with_a_hint() {
        let json = Failure::from(PutError::Exists { current: Version::default() }).json();
        assert_eq!((&json["error"]["code"], &json["error"]["exit_code"]), (&"conflict".into(), &4.into()));
        assert!(json["error"]["hint"].as_str().unwrap().contains("--replace"), "{json}");
        assert!(!json.to_string().contains('\n'));
        assert_eq!(Failure::error("x").json()["error"]["hint"], Value::Null);
    }

    #[test]
    fn every_code_is_in_the_help() {
        use Code::{Conflict, NamespaceForbidden, NoSpace, NotFound, Unavailable, Usage};
        for code in [Code::Error, Usage, NotFound, Conflict, NoSpace, Unavailable, NamespaceForbidden] {
            assert!(CODES_HELP.contains(&format!("\n  {}  ", code as u8)), "{code:?}");
        }
    }

    #[test]
    fn an_invalid_command_line_can_still_select_json() {
        let json = |line: &str| wants_json(line.split(' ').map(OsString::from));
        for line in ["q x -o json", "q --output json", "q -ojson x", "q --output=json", "q -o=json"] {
            assert!(json(line), "{line}");
        }
        for line in ["q json", "q -o text json", "q -- -o json", "q"] {
            assert!(!json(line), "{line}");
        }
    }
}
