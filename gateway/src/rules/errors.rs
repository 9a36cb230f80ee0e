//! The error replies. Clients repeat a request after status 500 and 503, so those mark what may pass by itself.

use super::attributes;
use crate::keys::Role;
use http::StatusCode;
use quarry_client::{CallError, NamespaceError, ObjectError, ObjectKeyError, PutError, Refusal};
use s3s::{S3Error, S3ErrorCode};

pub(crate) fn refuse(status: u16, code: &str, message: impl ToString) -> S3Error {
    let code = S3ErrorCode::from_bytes(code.as_bytes()).unwrap_or(S3ErrorCode::InternalError);
    // A message may quote the request, and XML cannot carry control characters.
    let mut error = S3Error::with_message(code, message.to_string().replace(char::is_control, "?"));
    error.set_status_code(StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR));
    error
}

pub(crate) fn invalid(message: impl ToString) -> S3Error {
    refuse(400, "InvalidArgument", message)
}

pub(crate) fn unsupported(what: impl std::fmt::Display) -> S3Error {
    refuse(501, "NotImplemented", format!("{what} is not supported"))
}

pub(crate) fn denied(role: Role, bucket: &str) -> S3Error {
    refuse(403, "AccessDenied", format!("the request needs the role {role} in the namespace {bucket:?}"))
}

pub(crate) fn no_such_key() -> S3Error {
    refuse(404, "NoSuchKey", "there is no such object")
}

pub(crate) fn precondition_failed() -> S3Error {
    refuse(412, "PreconditionFailed", "the object does not meet a condition of the request")
}

/// The reply to a failed call of the client.
pub(crate) fn failed(error: impl Into<ObjectError>) -> S3Error {
    let error = error.into();
    // The client's message would name namespaces that the caller may not know.
    if matches!(error, ObjectError::Call(CallError::NamespaceForbidden { .. })) {
        return refuse(403, "AccessDenied", "the gateway's credentials do not cover this namespace");
    }
    // So would the gateway's identity, which this refusal repeats.
    if let ObjectError::Call(CallError::Refused(refusal)) = &error
        && let Refusal::Forbidden(it) = &**refusal
    {
        let needed = it.expected.join(" or ");
        return refuse(403, "AccessDenied", format!("the gateway's credentials do not allow this, it needs: {needed}"));
    }
    let (status, code) = classify(&error);
    let mut reply = refuse(status, code, &error);
    if let ObjectError::Stored { stat, .. } | ObjectError::NotUploaded { stat } | ObjectError::UploadTimeout { stat } =
        &error
    {
        reply.set_headers(attributes::of_state(stat));
    }
    reply
}

fn classify(error: &ObjectError) -> (u16, &'static str) {
    match error {
        ObjectError::InvalidKey(ObjectKeyError::Length(_)) => (400, "KeyTooLongError"),
        ObjectError::InvalidKey(_)
        | ObjectError::InvalidOption { .. }
        | ObjectError::Source(_)
        | ObjectError::Put(PutError::InvalidOption { .. })
        | ObjectError::Namespace(NamespaceError::Invalid { .. }) => (400, "InvalidArgument"),
        ObjectError::TooLarge { .. } => (400, "EntityTooLarge"),
        ObjectError::InvalidPart { .. } => (400, "InvalidPart"),
        ObjectError::OnlyInOrigin { .. } => (403, "OnlyInOrigin"),
        ObjectError::NotObjects { .. } | ObjectError::Call(CallError::UnknownNamespace { .. }) => (404, "NoSuchBucket"),
        ObjectError::NotFound { .. } | ObjectError::VersionMismatch { found: None, .. } => (404, "NoSuchKey"),
        ObjectError::NoSuchUpload { .. } => (404, "NoSuchUpload"),
        ObjectError::Namespace(NamespaceError::Exists { .. }) => (409, "BucketAlreadyOwnedByYou"),
        ObjectError::Namespace(NamespaceError::NotUploaded { .. }) => (409, "BucketNotEmpty"),
        // Tools take the codes of S3 for a name that is taken as a success.
        ObjectError::Namespace(NamespaceError::OriginNotEmpty { .. }) => (409, "OriginNotEmpty"),
        ObjectError::Exists { .. } => (409, "ObjectExists"),
        ObjectError::NotUploaded { .. } => (409, "NotUploaded"),
        ObjectError::Changed { .. } | ObjectError::Deleted { .. } => (409, "ObjectChanged"),
        ObjectError::Expired { .. } => (410, "ObjectExpired"),
        ObjectError::Lost { .. } => (410, "ObjectLost"),
        ObjectError::VersionMismatch { .. } => (412, "PreconditionFailed"),
        ObjectError::Stored { .. } => (424, "StoredNotUploaded"),
        ObjectError::DeleteRefused { .. } => (424, "DeleteRefused"),
        ObjectError::Indeterminate { .. }
        | ObjectError::Call(CallError::Indeterminate { .. })
        | ObjectError::Namespace(NamespaceError::Pending { .. }) => (500, "Indeterminate"),
        ObjectError::Namespace(NamespaceError::UpgradeUnfinished) => (501, "NotImplemented"),
        ObjectError::DeletePending { .. } => (503, "DeletePending"),
        ObjectError::Put(PutError::NoSpace { retry_after: Some(_), .. }) => (503, "SlowDown"),
        // The client has now forgotten the namespace, so a repeat finds a new one of that name, or none.
        ObjectError::Call(CallError::NamespaceDeleted { .. } | CallError::Closed) => (503, "ServiceUnavailable"),
        ObjectError::UploadTimeout { .. } => (504, "UploadTimeout"),
        ObjectError::Put(PutError::NoSpace { .. }) => (507, "NoSpace"),
        _ if error.is_retryable() => (503, "ServiceUnavailable"),
        ObjectError::Origin(_) => (424, "OriginRefused"),
        ObjectError::Call(CallError::NamespaceForbidden { .. }) => (403, "AccessDenied"),
        ObjectError::Call(CallError::Refused(refusal)) => match **refusal {
            Refusal::Forbidden(_) => (403, "AccessDenied"),
            Refusal::Malformed(_) | Refusal::TooLarge(_) => (400, "InvalidArgument"),
            Refusal::TooFewNodes(_) => (503, "ServiceUnavailable"),
            _ => (500, "InternalError"),
        },
        _ => (500, "InternalError"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_repeat_a_put_only_if_room_may_come() {
        let full =
            |retry_after| classify(&ObjectError::Put(PutError::NoSpace { resource: String::new(), retry_after }));
        assert_eq!([full(Some(std::time::Duration::ZERO)), full(None)], [(503, "SlowDown"), (507, "NoSpace")]);
    }

    #[test]
    fn a_refusal_names_no_other_namespace_of_the_gateway() {
        let mut forbidden = Refusal::Forbidden(Default::default());
        if let Refusal::Forbidden(it) = &mut forbidden {
            it.found = "quarry://0/writer/gateway/models:reader+secret".to_owned();
            it.expected = vec!["a writer of the namespace \"models\"".to_owned()];
        }
        let reply = failed(CallError::Refused(Box::new(forbidden)));
        assert!(reply.message().is_some_and(|it| it.contains("models") && !it.contains("secret")), "{reply:?}");
    }

    #[test]
    fn an_unreachable_cluster_is_not_a_missing_object() {
        let forbidden = CallError::NamespaceForbidden { name: "b".to_owned(), allowed: Vec::new() };
        assert_eq!(classify(&forbidden.into()), (403, "AccessDenied"));
        assert_eq!(classify(&CallError::Deadline { last: String::new() }.into()), (503, "ServiceUnavailable"));
    }
}
