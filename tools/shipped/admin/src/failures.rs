//! Maps this crate's errors to exit codes.

use crate::{CallError, backups::SaveError};
use quarry_meta::backup::BackupError;
use quarry_tools_common::exit::{Code, Failure, of_refusal};

impl From<CallError> for Failure {
    fn from(error: CallError) -> Self {
        let code = match error.refusal() {
            Some(refusal) => of_refusal(refusal),
            None if error.is_transient() => Code::Unavailable,
            None => Code::Error,
        };
        Self::new(code, error)
    }
}

impl From<SaveError> for Failure {
    fn from(error: SaveError) -> Self {
        match error {
            SaveError::Call(call) => call.into(),
            SaveError::Backup(BackupError::Exists { .. }) => Self::new(Code::Conflict, error),
            SaveError::Deadline { .. } => Self::new(Code::Unavailable, error),
            SaveError::Mixed { .. } | SaveError::Backup(_) => Self::of(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_proto::{refusal::Refusal, v1::node_refused::Reason};
    use std::{io, path::Path};

    #[test]
    fn admin_refusals_map_to_exit_codes() {
        let refused = |refusal: Refusal| {
            let refusal = Box::new(refusal);
            Failure::from(CallError::Refused { address: "h:1".into(), refusal }).code
        };
        let of = |reason| refused(Refusal::node_refused(reason, 7, "why"));
        for reason in [Reason::Unknown, Reason::NotAMember, Reason::NotUnderWay] {
            assert_eq!(of(reason), Code::NotFound, "{reason:?}");
        }
        for reason in [Reason::Retired, Reason::AlreadyMember, Reason::OtherRole, Reason::UnderWay] {
            assert_eq!(of(reason), Code::Conflict, "{reason:?}");
        }
        for reason in [Reason::Silent, Reason::Behind, Reason::NoQuorum] {
            assert_eq!(of(reason), Code::Unavailable, "{reason:?}");
        }
        assert_eq!(of(Reason::LastCopies), Code::Error);
        assert_eq!(refused(Refusal::malformed("field", "one", "another")), Code::Error);
        let deadline = CallError::Deadline { address: "h:1".into(), after: std::time::Duration::from_secs(1) };
        let silent = CallError::Silent { last: Box::new(deadline), silent: vec!["h:2".into()] };
        assert_eq!(Failure::from(silent.clone()).code, Code::Unavailable);
        assert_eq!(silent.to_string(), "h:1 did not answer within 1s; no answer from: h:2");
    }

    #[test]
    fn file_errors_map_to_exit_codes() {
        let missing = crate::BootstrapPlan::read(Path::new("/no/such/plan")).unwrap_err();
        assert_eq!(Failure::of(missing).code, Code::NotFound);
        let file = Path::new("backup").to_owned();
        assert_eq!(Failure::from(SaveError::Backup(BackupError::Exists { file })).code, Code::Conflict);
        assert_eq!(Failure::of(io::Error::from(io::ErrorKind::PermissionDenied)).code, Code::Error);
    }
}
