//! Tries the credential library's providers in order. Unlike the library's own chain, it limits each one's time,
//! reports why there are no credentials, and does not replace a configured identity that fails with another.
//!
//! A *provider* here is a source of cloud credentials. A *guess* is one that is tried without being configured, such as
//! the instance's metadata service. Once a guess has worked, it counts as configured.
//!
//! If a renewal fails, the old credentials serve until shortly before they expire.

use crate::{FailureKind, OriginError};
use bytes::Bytes;
use parking_lot::Mutex;
use reqsign_core::{
    Context, Error, ErrorKind, HttpSend, ProvideCredential, ProvideCredentialDyn, SigningCredential, time::Timestamp,
};
use std::{fmt, sync::Arc, time::Duration};
use tokio::time::{Instant, timeout};

const PROVIDER_TIMEOUT: Duration = Duration::from_secs(10);
/// Outside a cloud, the metadata address often does not answer at all.
const GUESS_TIMEOUT: Duration = Duration::from_secs(4);
/// Requests that waited for a failed attempt share its result.
const FAILURE_TTL: Duration = Duration::from_secs(1);
/// The pause between failed renewals while the old credentials serve.
const RENEWAL_PAUSE: Duration = Duration::from_secs(10);
/// Credentials that expire sooner leave no time for a signature.
const REMAINING_LIFE_MIN: Duration = Duration::from_secs(30);

pub(crate) struct Chain<C> {
    providers: Vec<Provider<C>>,
    advice: &'static str,
    history: Mutex<History>,
    latest: Mutex<Option<C>>,
}

struct Provider<C> {
    name: &'static str,
    inner: Box<dyn ProvideCredentialDyn<Credential = C>>,
    is_guess: bool,
}

#[derive(Default)]
struct History {
    /// The provider that last gave credentials.
    source: Option<&'static str>,
    failure: Option<(Instant, OriginError)>,
}

impl<C: SigningCredential> Chain<C> {
    /// `advice` says how to supply credentials.
    pub(crate) fn new(advice: &'static str) -> Self {
        Self { providers: Vec::new(), advice, history: Mutex::default(), latest: Mutex::default() }
    }

    /// Adds a provider that yields nothing unless it is configured. Its failure ends the search.
    pub(crate) fn push(&mut self, name: &'static str, provider: impl ProvideCredential<Credential = C>) {
        self.providers.push(Provider { name, inner: Box::new(provider), is_guess: false });
    }

    /// Adds a provider that needs no configuration, and so fails on a host that lacks it.
    pub(crate) fn push_guess(&mut self, name: &'static str, provider: impl ProvideCredential<Credential = C>) {
        self.providers.push(Provider { name, inner: Box::new(provider), is_guess: true });
    }

    async fn search(&self, context: &Context) -> Result<C, OriginError> {
        let mut message = format!("the data node has no credentials: {}", self.advice);
        let mut kind = FailureKind::Denied;
        for Provider { name, inner, is_guess } in &self.providers {
            let has_worked = self.history.lock().source == Some(name);
            let is_untried_guess = *is_guess && !has_worked;
            let limit = if is_untried_guess { GUESS_TIMEOUT } else { PROVIDER_TIMEOUT };
            match ask(&**inner, context, limit).await {
                Ok(Some(credential)) => {
                    self.history.lock().source = Some(name);
                    *self.latest.lock() = Some(credential.clone());
                    return Ok(credential);
                }
                // A file that is being rewritten must not make the node take another identity.
                Ok(None) if has_worked => {
                    return Err(FailureKind::Denied.because(format!("{name} no longer gives credentials")));
                }
                Ok(None) => {}
                Err(error) if is_untried_guess => {
                    // The service exists on this host, so a retry may get credentials.
                    if error.kind() == ErrorKind::RateLimited {
                        kind = FailureKind::Unavailable;
                    }
                    message += &format!("; {name}: {}", describe(&error).1);
                }
                Err(error) => {
                    let (kind, why) = describe(&error);
                    // A metadata service that restarts can also answer 401 or 404.
                    let kind = if *is_guess { FailureKind::Unavailable } else { kind };
                    return Err(kind.because(format!("cannot get credentials from {name}: {why}")));
                }
            }
        }
        Err(kind.because(message))
    }

    /// The latest credentials, if they are due for renewal but can still sign.
    fn expiring(&self) -> Option<C> {
        let latest = self.latest.lock().clone();
        latest.filter(|it| !it.is_valid() && it.is_valid_at(Timestamp::now() + REMAINING_LIFE_MIN))
    }
}

impl<C: SigningCredential> ProvideCredential for Chain<C> {
    type Credential = C;

    async fn provide_credential(&self, context: &Context) -> reqsign_core::Result<Option<C>> {
        let pause = if self.expiring().is_some() { RENEWAL_PAUSE } else { FAILURE_TTL };
        let recent = self.history.lock().failure.clone().filter(|(at, _)| at.elapsed() < pause);
        let found = match recent {
            Some((_, error)) => Err(error),
            None => {
                let found = self.search(context).await;
                if let Err(error) = &found {
                    self.history.lock().failure = Some((Instant::now(), error.clone()));
                }
                found
            }
        };
        let convert = |it: OriginError| Error::credential_invalid(it.why).set_retryable(it.kind != FailureKind::Denied);
        found.or_else(|error| self.expiring().ok_or(error)).map(Some).map_err(convert)
    }
}

impl<C> fmt::Debug for Chain<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.providers.iter().map(|provider| provider.name)).finish()
    }
}

/// Runs a provider for at most `limit`. If its last request has failed, that is the error: some providers drop the
/// cause, and with it whether a retry can help.
async fn ask<C: SigningCredential>(
    provider: &dyn ProvideCredentialDyn<Credential = C>,
    context: &Context,
    limit: Duration,
) -> reqsign_core::Result<Option<C>> {
    let failure = Arc::new(Mutex::new(None));
    let context = context.clone().with_http_send(Recorder { inner: context.clone(), failure: Arc::clone(&failure) });
    match timeout(limit, provider.provide_credential_dyn(&context)).await {
        Ok(found) => found.map_err(|error| failure.lock().take().unwrap_or(error)),
        Err(_) => Err(Error::unexpected(format!("no reply within {limit:?}")).set_retryable(true)),
    }
}

/// Sends a provider's requests, and keeps the failure of the last one.
#[derive(Debug)]
struct Recorder {
    inner: Context,
    failure: Arc<Mutex<Option<Error>>>,
}

impl HttpSend for Recorder {
    async fn http_send(&self, request: http::Request<Bytes>) -> reqsign_core::Result<http::Response<Bytes>> {
        let reply = self.inner.http_send(request).await;
        let copy = |error: &Error| Error::new(error.kind(), error.to_string()).set_retryable(error.is_retryable());
        *self.failure.lock() = reply.as_ref().err().map(copy);
        reply
    }
}

pub(crate) fn credential_error(error: &Error) -> OriginError {
    let (kind, why) = describe(error);
    kind.because(why)
}

/// Uses only the library's own messages and lets the innermost decide the kind. Other causes are parsers' errors,
/// which may quote a secret.
fn describe(error: &Error) -> (FailureKind, String) {
    let chain = std::iter::successors(Some(error), |&error| std::error::Error::source(error)?.downcast_ref());
    let chain: Vec<&Error> = chain.collect();
    let is_transient = chain.last().is_some_and(|error| error.is_retryable());
    let text = chain.iter().map(ToString::to_string).collect::<Vec<_>>().join(": ");
    // A parser's error that is part of a message has the input in quotes.
    let text = text.split('"').next().unwrap_or_default().trim_end_matches([' ', ':']);
    (if is_transient { FailureKind::Unavailable } else { FailureKind::Denied }, text.to_owned())
}
