//! Signs requests to one container. A commit or a delete carries a SAS that ends at its deadline.
//!
//! A SAS is a shared access signature: query parameters that permit a request for a limited time.

use super::account;
use crate::{
    FailureKind, OriginError, OriginTime, Settings,
    cloud::{Delivery, Element, Request, Response, Ring, SKEW_MAX, Transport, context, credential_error, malformed},
};
use bytes::Bytes;
use http::{Method, request::Parts};
use quarry_wire::object::OriginUrl;
use reqsign_azure_storage::{Credential, RequestSigner, ServiceSasResource, ServiceSharedAccessSignature};
use reqsign_core::{
    Signer,
    hash::{base64_decode, base64_hmac_sha256},
    time::Timestamp,
};
use std::{fmt, sync::Arc, time::Duration};
use tokio::{sync::Mutex, time::Instant};

const API_VERSION: &str = "2021-12-02";
/// It determines the fields that a SAS signs.
const SAS_VERSION: &str = "2020-12-06";
/// How far a user delegation key reaches into the past and the future. It exceeds the skew of Azure's clocks.
const KEY_SPAN: Duration = Duration::from_secs(3_600);
/// An administrator can revoke a key, and Azure then refuses every commit that it signs.
const KEY_KEPT: Duration = Duration::from_secs(60);

pub(super) struct Client {
    pub(super) transport: Arc<Transport>,
    account: String,
    container: String,
    account_url: String,
    signer: Signer<Credential>,
    delegation: Mutex<Option<DelegationKey>>,
}

/// A cached user delegation key, with which an identity signs a SAS.
struct DelegationKey {
    /// Azure's reply, which holds the key.
    reply: Arc<Element>,
    valid_until: Timestamp,
    fetched_at: Instant,
}

impl DelegationKey {
    fn serves_until(&self, end: Timestamp) -> bool {
        self.valid_until > end && self.fetched_at.elapsed() < KEY_KEPT
    }
}

impl Client {
    pub(super) fn new(url: &OriginUrl, settings: &Settings) -> Result<Self, OriginError> {
        let (account_url, chain) = account::find(url.account(), settings)?;
        let transport = Transport::new(settings);
        let signer = Signer::new(context(settings, &transport), chain, RequestSigner::new());
        let account = url.account().to_owned();
        let container = url.container().to_owned();
        Ok(Self { transport, account, container, account_url, signer, delegation: Mutex::new(None) })
    }

    pub(super) async fn send(&self, request: Request) -> Result<Response, OriginError> {
        Ok(self.transport.send(self.sign(request).await?, Bytes::new(), Delivery::Repeatable).await?)
    }

    pub(super) async fn sign(&self, request: Request) -> Result<Parts, OriginError> {
        self.authorize(self.head(request)?).await
    }

    /// Signs a request with a SAS for one `permission` on `blob`. Azure refuses the request from `not_after` on.
    pub(super) async fn sign_until(
        &self,
        request: Request,
        (blob, permission): (&str, &str),
        not_after: OriginTime,
    ) -> Result<Parts, OriginError> {
        let now = timestamp(self.transport.skew().origin_time())?;
        let end = timestamp(not_after)?;
        // An account with an expiry policy refuses a SAS without a start.
        let start = now.min(end) - SKEW_MAX;
        let fields = match self.signer.credential_for(None).await.map_err(|error| credential_error(&error))? {
            Credential::SharedKey { account_name, account_key } => {
                let blob = ServiceSasResource::Blob { container: self.container.clone(), blob: blob.to_owned() };
                let sas = ServiceSharedAccessSignature::new(account_name, account_key, blob, permission.into(), end);
                sas.with_start(start).token(&Ring)
            }
            Credential::BearerToken { .. } => {
                let resource = format!("/blob/{}/{}/{blob}", self.account, self.container);
                delegated_sas(&*self.delegation_key(now, end).await?, &resource, permission, [start, end])
            }
            Credential::SasToken { .. } => {
                let why = "a fixed SAS token only allows reads: each commit needs a SAS that ends at its deadline, so \
                           give the data node the account key or an identity";
                return Err(FailureKind::Denied.because(why));
            }
        };
        let fields = fields.map_err(|error| credential_error(&error))?;
        let request = fields.iter().fold(request, |request, (name, value)| request.query(name, value));
        self.head(request)
    }

    fn head(&self, request: Request) -> Result<Parts, OriginError> {
        request.header("x-ms-version", API_VERSION).head(&format!("{}/{}", self.account_url, self.container))
    }

    async fn authorize(&self, mut head: Parts) -> Result<Parts, OriginError> {
        let credential = self.signer.credential_for(None).await.map_err(|error| credential_error(&error))?;
        if matches!(credential, Credential::BearerToken { .. }) && head.uri.scheme_str() != Some("https") {
            return Err(FailureKind::Denied.because("an identity's token is sent only to an https:// endpoint"));
        }
        self.signer.sign_with_credential(&mut head, &credential, None).await.map_err(|it| credential_error(&it))?;
        Ok(head)
    }

    /// A key that is valid until `end`.
    async fn delegation_key(&self, now: Timestamp, end: Timestamp) -> Result<Arc<Element>, OriginError> {
        let mut cached = self.delegation.lock().await;
        if let Some(key) = cached.as_ref()
            && key.serves_until(end)
        {
            return Ok(Arc::clone(&key.reply));
        }
        let key_end = end.max(now).saturating_add(KEY_SPAN);
        let start = (now - KEY_SPAN).format_rfc3339_zulu();
        let expiry = key_end.format_rfc3339_zulu();
        let body = format!("<KeyInfo><Start>{start}</Start><Expiry>{expiry}</Expiry></KeyInfo>");
        let request = Request::new(Method::POST, "/".to_owned()).query("restype", "service");
        let request = request.query("comp", "userdelegationkey").header("content-type", "application/xml");
        let head = self.authorize(request.header("x-ms-version", API_VERSION).head(&self.account_url)?).await?;
        let reply = self.transport.send(head, body.into(), Delivery::Repeatable).await?;
        let asked = format!("the account {}, asked for a user delegation key,", self.account);
        let key = Arc::new(reply.success(&asked)?.document("UserDelegationKey").await?);
        if key.get("Value").is_empty() {
            return Err(malformed("user delegation key"));
        }
        let valid_until = key_end - Duration::from_secs(1);
        *cached = Some(DelegationKey { reply: Arc::clone(&key), valid_until, fetched_at: Instant::now() });
        Ok(key)
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").field("account_url", &self.account_url).finish_non_exhaustive()
    }
}

/// Rounds down to a second.
fn timestamp(time: OriginTime) -> Result<Timestamp, OriginError> {
    let second = i64::try_from(time.0 / 1_000).ok().and_then(|second| Timestamp::from_second(second).ok());
    second.ok_or_else(|| FailureKind::Refused.because("the request's deadline is not a valid time"))
}

/// The fields of a user delegation SAS. The library's signer cannot be used: it counts the end from this host's clock.
fn delegated_sas(
    key: &Element,
    resource: &str,
    permission: &str,
    span: [Timestamp; 2],
) -> reqsign_core::Result<Vec<(String, String)>> {
    let [start, end] = span.map(Timestamp::format_rfc3339_zulu);
    let of_key = ["SignedOid", "SignedTid", "SignedStart", "SignedExpiry", "SignedService", "SignedVersion"];
    let of_key = of_key.map(|name| key.get(name));
    // Azure fixes the order of the signed fields. The five empty ones are three IDs, the address and the protocol. The
    // last seven are the snapshot, the scope and five headers.
    let signed = [&[permission, &start, &end, resource][..], &of_key, &[""; 5], &[SAS_VERSION, "b"], &[""; 7]].concat();
    let signature = base64_hmac_sha256(&Ring, &base64_decode(key.get("Value"))?, signed.join("\n").as_bytes())?;
    let own = [("sv", SAS_VERSION), ("sr", "b"), ("sp", permission), ("st", &start), ("se", &end), ("sig", &signature)];
    let fields = ["skoid", "sktid", "skt", "ske", "sks", "skv"].into_iter().zip(of_key).chain(own);
    Ok(fields.map(|(name, value)| (name.to_owned(), value.to_owned())).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_delegation_key_is_replaced_long_before_it_expires() {
        let end = timestamp(OriginTime(1_700_000_000_000)).unwrap();
        let key = DelegationKey { reply: Arc::default(), valid_until: end + KEY_SPAN, fetched_at: Instant::now() };
        assert!(key.serves_until(end) && !key.serves_until(end + KEY_SPAN));
        tokio::time::advance(KEY_KEPT).await;
        assert!(!key.serves_until(end));
    }
}
