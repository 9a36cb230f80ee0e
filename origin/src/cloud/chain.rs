//! Tries the credential library's providers in order. Unlike the library's own chain, it limits each one's time,
//! reports why there are no credentials, and does not replace a configured identity that fails with another.
//!
//! A *provider* here is a source of cloud credentials. A *guess* is one that is tried without being configured, such as
//! the instance's metadata service. Once a guess has worked, it counts as configured.

use crate::{FailureKind, OriginError};
use parking_lot::Mutex;
use reqsign_core::{Context, Error, ProvideCredential, ProvideCredentialDyn};
use std::{fmt, time::Duration};
use tokio::time::{Instant, timeout};

const PROVIDER_TIMEOUT: Duration = Duration::from_secs(10);
/// Outside a cloud, the metadata address often does not answer at all.
const GUESS_TIMEOUT: Duration = Duration::from_secs(4);
/// Requests that waited for a failed attempt share its result.
const FAILURE_TTL: Duration = Duration::from_secs(1);

pub(crate) struct Chain<C> {
    providers: Vec<Provider<C>>,
    advice: &'static str,
    history: Mutex<History>,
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

impl<C: Send + Sync + Unpin + 'static> Chain<C> {
    /// `advice` says how to supply credentials.
    pub(crate) fn new(advice: &'static str) -> Self {
        Self { providers: Vec::new(), advice, history: Mutex::default() }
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
        for Provider { name, inner, is_guess } in &self.providers {
            let has_worked = self.history.lock().source == Some(name);
            let is_guess = *is_guess && !has_worked;
            let limit = if is_guess { GUESS_TIMEOUT } else { PROVIDER_TIMEOUT };
            let silent = |_| Err(Error::unexpected(format!("no reply within {limit:?}")).set_retryable(true));
            match timeout(limit, inner.provide_credential_dyn(context)).await.unwrap_or_else(silent) {
                Ok(Some(credential)) => {
                    self.history.lock().source = Some(name);
                    return Ok(credential);
                }
                // A file that is being rewritten must not make the node take another identity.
                Ok(None) if has_worked => {
                    return Err(FailureKind::Denied.because(format!("{name} no longer gives credentials")));
                }
                Ok(None) => {}
                Err(error) if is_guess => message += &format!("; {name}: {}", describe(&error).1),
                Err(error) => {
                    let (kind, why) = describe(&error);
                    return Err(kind.because(format!("cannot get credentials from {name}: {why}")));
                }
            }
        }
        Err(FailureKind::Denied.because(message))
    }
}

impl<C: Send + Sync + Unpin + 'static> ProvideCredential for Chain<C> {
    type Credential = C;

    async fn provide_credential(&self, context: &Context) -> reqsign_core::Result<Option<C>> {
        let recent = self.history.lock().failure.clone().filter(|(at, _)| at.elapsed() < FAILURE_TTL);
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
        found.map(Some).map_err(convert)
    }
}

impl<C> fmt::Debug for Chain<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.providers.iter().map(|provider| provider.name)).finish()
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
