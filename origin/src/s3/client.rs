//! Signs and sends the requests for one bucket, and follows changes of its region and of the keys.

use super::{credentials, place::Place};
use crate::{
    FailureKind, OriginError, OriginTime, Settings,
    cloud::{Delivery, NoReply, Request, Response, Transport, context, credential_error},
    common::{CheckedPart, too_late},
};
use bytes::Bytes;
use http::{Method, request::Parts};
use parking_lot::Mutex;
use reqsign_aws_v4::{Credential, RequestSigner};
use reqsign_core::{Context, Signer, time::Timestamp};
use std::{sync::Arc, time::Duration};
use tokio::time::Instant;

/// The longest that S3 accepts.
const SIGNATURE_TTL_MAX: Duration = Duration::from_secs(7 * 24 * 3_600);
/// A signature ends at least this long before its temporary credentials, because the library requires them to outlast
/// it. The library renews them two minutes before they expire.
const CREDENTIAL_MARGIN_MS: u64 = 20_000;
/// Limits how often refusals make the client look for new keys.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Client {
    bucket: String,
    context: Context,
    transport: Arc<Transport>,
    signing: Mutex<Signing>,
    /// Set by the first request, and again when S3 names another region.
    place: Mutex<Option<Place>>,
}

#[derive(Debug)]
struct Signing {
    /// Caches the credentials.
    signer: Signer<Credential>,
    /// When a refusal last emptied that cache.
    reloaded_at: Option<Instant>,
}

/// What a request was signed with.
struct Signed {
    region: String,
    credential: Credential,
}

impl Client {
    pub(super) fn new(bucket: &str, settings: &Settings) -> Self {
        let transport = Transport::new(settings);
        let context = context(settings, &transport);
        // Each request replaces the region.
        let signer = Signer::new(context.clone(), credentials::chain(), RequestSigner::new("s3", ""));
        let signing = Mutex::new(Signing { signer, reloaded_at: None });
        Self { bucket: bucket.to_owned(), context, transport, signing, place: Mutex::new(None) }
    }

    /// Sends a request that has no body and is safe to repeat. It is sent again if the region or the keys change.
    pub(super) async fn send(&self, request: &Request) -> Result<Response, OriginError> {
        self.send_body(request, Bytes::new()).await
    }

    /// Like [`Client::send`], with a body.
    pub(super) async fn send_body(&self, request: &Request, body: Bytes) -> Result<Response, OriginError> {
        let attempt = async || {
            let (head, signed) = self.sign(request, None).await?;
            let reply = self.transport.send(head, body.clone(), Delivery::Repeatable).await?;
            Ok::<_, OriginError>(self.adapt_to_refusal(&signed, reply).await)
        };
        // The outer error is a request without a reply. The inner one says that the region or the keys have changed.
        match attempt().await? {
            Ok(reply) => Ok(reply),
            Err(_) => attempt().await?,
        }
    }

    pub(super) async fn send_part(&self, request: &Request, part: CheckedPart) -> Result<Response, OriginError> {
        let (head, signed) = self.sign(request, None).await?;
        let sent = self.transport.send_part(head, part, |_| {}).await;
        // If the region or the keys are wrong, S3 may close the connection before it replies. A short request gets the
        // refusal, which corrects them for the next attempt.
        if sent.as_ref().is_err_and(|no_reply| no_reply.maybe_sent) {
            let _ = self.send(&Request::new(Method::HEAD, "/".to_owned())).await;
        }
        self.adapt_to_refusal(&signed, sent?).await
    }

    /// Sends a request once, with a signature that S3 refuses from `end` on.
    pub(super) async fn send_until(
        &self,
        request: &Request,
        body: Bytes,
        end: OriginTime,
    ) -> Result<Response, NoReply> {
        let (head, signed) = self.sign(request, Some(end)).await?;
        Ok(self.adapt_to_refusal(&signed, self.transport.send(head, body, Delivery::Once).await?).await?)
    }

    async fn sign(&self, request: &Request, not_after: Option<OriginTime>) -> Result<(Parts, Signed), OriginError> {
        let place = self.place().await?;
        let mut head = request.head(&place.bucket_url(&self.bucket))?;
        let signer = self.signing.lock().signer.clone().with_request_signer(RequestSigner::new("s3", &place.region));
        let credential = signer.credential_for(None).await.map_err(|error| credential_error(&error))?;
        let expiry = credential.expires_in.map(|at| OriginTime::of(at.as_system_time()).0);
        let usable_until = expiry.map(|ms| ms.saturating_sub(CREDENTIAL_MARGIN_MS));
        let capped = |end: OriginTime| usable_until.map_or(end.0, |until| until.min(end.0));
        // S3 adds the TTL to the signature's date, which is this host's time. A slow clock here thus raises the TTL
        // but does not move the end. The spare second covers the time until the library reads the clock.
        let ttl = |end: OriginTime| match capped(end).saturating_sub(OriginTime::local().0) / 1_000 {
            0 | 1 => Err(self.too_late()),
            seconds => Ok(SIGNATURE_TTL_MAX.min(Duration::from_secs(seconds - 1))),
        };
        let pending = signer.sign_with_credential(&mut head, &credential, not_after.map(ttl).transpose()?);
        pending.await.map_err(|error| credential_error(&error))?;
        // This process may have been paused for longer than the spare second.
        if not_after.is_some_and(|end| signature_end(&head).is_none_or(|signed| signed > end)) {
            return Err(too_late());
        }
        Ok((head, Signed { region: place.region, credential }))
    }

    /// Whether requests go to Amazon S3 itself; false if the configuration is invalid.
    pub(super) async fn is_amazon(&self) -> bool {
        self.place().await.is_ok_and(|place| place.endpoint.is_none())
    }

    fn too_late(&self) -> OriginError {
        let skew = self.transport.skew();
        let why = format!("cannot sign a request before its deadline; {skew}");
        if skew.is_measurable() { FailureKind::Unavailable.because(why) } else { too_late() }
    }

    /// Reloads the keys or adopts the bucket's region if `reply` calls for it. It then fails, because a repeat of the
    /// request may succeed. Any other reply is returned.
    async fn adapt_to_refusal(&self, signed: &Signed, reply: Response) -> Result<Response, OriginError> {
        // The library renews credentials by the expiry that they state. Keys state none, and a token can end early.
        let may_be_stale = signed.credential.expires_in.is_none() || reply.code == "ExpiredToken";
        if reply.is_denied() && may_be_stale && self.has_replaced(&signed.credential).await {
            return Err(FailureKind::Unavailable.because("the origin refused keys that have since been replaced"));
        }
        if reply.code == "ExpiredToken" && signed.credential.expires_in.is_some() {
            return Err(FailureKind::Unavailable.because(reply.error("the origin").why));
        }
        let used = signed.region.as_str();
        if !matches!(reply.status().as_u16(), 301 | 307 | 400) || reply.region.is_empty() || reply.region == used {
            return Ok(reply);
        }
        if let Some(place) = self.place.lock().as_mut() {
            place.region.clone_from(&reply.region);
        }
        Err(FailureKind::Unavailable.because(format!("the bucket is in the region {}, not {used}", reply.region)))
    }

    /// Reads the source of refused keys again.
    async fn has_replaced(&self, refused: &Credential) -> bool {
        let signer = {
            let mut signing = self.signing.lock();
            if signing.reloaded_at.is_none_or(|at| at.elapsed() >= RELOAD_INTERVAL) {
                // `with_context` empties the cache.
                signing.signer = signing.signer.clone().with_context(self.context.clone());
                signing.reloaded_at = Some(Instant::now());
            }
            signing.signer.clone()
        };
        let keys = |it: &Credential| (it.access_key_id.clone(), it.secret_access_key.clone(), it.session_token.clone());
        signer.credential_for(None).await.is_ok_and(|now| keys(&now) != keys(refused))
    }

    pub(super) async fn place(&self) -> Result<Place, OriginError> {
        if let Some(place) = self.place.lock().clone() {
            return Ok(place);
        }
        let place = Place::find(&self.context).await?;
        if let Some(path) = &place.ca_bundle {
            self.transport.set_default_ca_bundle(path);
        }
        Ok(self.place.lock().get_or_insert(place).clone())
    }
}

/// The time at which a presigned request expires.
fn signature_end(head: &Parts) -> Option<OriginTime> {
    let field = |name| head.uri.query()?.split('&').find_map(|pair| pair.strip_prefix(name));
    let signed = u64::try_from(field("X-Amz-Date=")?.parse::<Timestamp>().ok()?.as_second()).ok()?;
    Some(OriginTime((signed + field("X-Amz-Expires=")?.parse::<u64>().ok()?) * 1_000))
}
