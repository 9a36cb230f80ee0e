//! The state of one S3 request. `pipeline` creates it, and the checks and operations behind the S3 library `s3s` use
//! it.

use crate::{keys::Rights, rules::plain::Plain};
use parking_lot::Mutex;
use s3s::{S3Error, S3Request, TrailingHeaders, auth::Credentials};
use std::{
    fs::File,
    sync::{Arc, OnceLock, atomic::AtomicBool},
};

/// What the layers behind `s3s` report about one request.
#[derive(Debug)]
pub(super) struct Progress {
    pub(super) operation: OnceLock<&'static str>,
    /// Why the body was refused. `s3s` hides this error in types of its own.
    pub(super) fault: Mutex<Option<S3Error>>,
    pub(super) is_body_read: AtomicBool,
}

/// A request whose signature holds. It passes `s3s` in the request's extensions.
pub(crate) struct Exchange {
    /// The attached files; `None` unless the request came by the Unix socket.
    pub(crate) files: Option<Vec<File>>,
    pub(crate) plain: Plain,
    pub(crate) rights: Rights,
    pub(super) credentials: Option<Credentials>,
    pub(super) trailers: Option<TrailingHeaders>,
    pub(super) progress: Arc<Progress>,
}

impl Exchange {
    pub(crate) fn of(extensions: &http::Extensions) -> Arc<Self> {
        Arc::clone(extensions.get::<Arc<Self>>().expect("the front adds it to every request"))
    }

    /// Gives a parsed request its headers, credentials and trailers back. `s3s` has parsed it without most of them.
    pub(crate) fn restore<T>(mut request: S3Request<T>) -> S3Request<T> {
        let exchange = Self::of(&request.extensions);
        request.headers.clone_from(&exchange.plain.headers);
        request.credentials.clone_from(&exchange.credentials);
        request.trailing_headers.clone_from(&exchange.trailers);
        request
    }
}
