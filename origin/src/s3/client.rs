//! Finds a bucket's endpoint, region and credentials, and signs requests.

use crate::{
    FailureKind, OriginError, OriginTime, Settings,
    cloud::{Chain, Delivery, NoReply, Request, Response, Transport, context, credential_error, endpoint},
    common::{CheckedPart, too_late},
};
use bytes::Bytes;
use http::{Method, request::Parts};
use parking_lot::Mutex;
use reqsign_aws_v4::{
    AssumeRoleWithWebIdentityCredentialProvider, Credential, DefaultCredentialProvider, ECSCredentialProvider,
    IMDSv2CredentialProvider, ProcessCredentialProvider, RequestSigner, SharedConfig,
};
use reqsign_core::{Context, ProvideCredential, Signer, time::Timestamp};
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

#[derive(Clone, Debug)]
struct Place {
    endpoint: Option<String>,
    region: String,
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
        let mut chain = Chain::new("set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY or AWS_PROFILE, or give it a role");
        let profile = DefaultCredentialProvider::builder().no_web_identity().no_process().no_ecs().no_imds();
        chain.push("the AWS profile", profile.build());
        chain.push("the web identity", AssumeRoleWithWebIdentityCredentialProvider::default());
        chain.push("credential_process", ConfiguredProcess);
        chain.push("the container's role", ECSCredentialProvider::default());
        chain.push_guess("the instance's role", IMDSv2CredentialProvider::default());
        // Each request replaces the region.
        let signer = Signer::new(context.clone(), chain, RequestSigner::new("s3", ""));
        let signing = Mutex::new(Signing { signer, reloaded_at: None });
        Self { bucket: bucket.to_owned(), context, transport, signing, place: Mutex::new(None) }
    }

    /// Sends a request that has no body and is safe to repeat. It is sent again if the region or the keys change.
    pub(super) async fn send(&self, request: &Request) -> Result<Response, OriginError> {
        let attempt = async || {
            let (head, signed) = self.sign(request, None).await?;
            let reply = self.transport.send(head, Bytes::new(), Delivery::Repeatable).await?;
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
        if reply.is_denied() && self.has_replaced(&signed.credential).await {
            return Err(FailureKind::Unavailable.because("the origin refused keys that have since been replaced"));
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

    /// Reads the source of refused keys again. The library renews only credentials that state their expiry.
    async fn has_replaced(&self, refused: &Credential) -> bool {
        if refused.expires_in.is_some() {
            return false;
        }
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

    async fn place(&self) -> Result<Place, OriginError> {
        if let Some(place) = self.place.lock().clone() {
            return Ok(place);
        }
        check_profile(&self.context).await?;
        let profile = SharedConfig::new().load(&self.context).await.map_err(|error| credential_error(&error))?;
        let custom = self.context.env_var("AWS_ENDPOINT_URL_S3").or_else(|| profile.endpoint_url().map(str::to_owned));
        let endpoint = custom.map(|text| endpoint(&text, "AWS_ENDPOINT_URL_S3 or AWS_ENDPOINT_URL")).transpose()?;
        let region = profile.region().unwrap_or("us-east-1").to_owned();
        if !region.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte)) {
            return Err(FailureKind::Refused.because("AWS_REGION must be a name such as eu-west-1"));
        }
        Ok(self.place.lock().get_or_insert(Place { endpoint, region }).clone())
    }
}

impl Place {
    fn bucket_url(&self, bucket: &str) -> String {
        let region = &self.region;
        let domain = if region.starts_with("cn-") { "amazonaws.com.cn" } else { "amazonaws.com" };
        // S3's certificate covers a bucket's host only if the name is one label.
        let is_label = bucket.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'));
        match &self.endpoint {
            Some(endpoint) => format!("{endpoint}/{bucket}"),
            None if is_label => format!("https://{bucket}.s3.{region}.{domain}"),
            None => format!("https://s3.{region}.{domain}/{bucket}"),
        }
    }
}

/// Fails if `AWS_PROFILE` names no profile. The library would treat it as empty, and use another identity and endpoint.
async fn check_profile(context: &Context) -> Result<(), OriginError> {
    let Some(name) = context.env_var("AWS_PROFILE").filter(|name| name != "default") else { return Ok(()) };
    let config = context.env_var("AWS_CONFIG_FILE").unwrap_or_else(|| "~/.aws/config".to_owned());
    let keys = context.env_var("AWS_SHARED_CREDENTIALS_FILE").unwrap_or_else(|| "~/.aws/credentials".to_owned());
    for (path, section) in [(&config, format!("profile {name}")), (&keys, name.clone())] {
        let Some(path) = context.expand_home_dir(path) else { continue };
        let bytes = context.file_read(&path).await.unwrap_or_default();
        let text = String::from_utf8_lossy(&bytes);
        let mut sections = text.lines().filter_map(|line| line.trim_start().strip_prefix('[')?.split_once(']'));
        if sections.any(|(found, _)| found.trim() == section) {
            return Ok(());
        }
    }
    let why = format!("AWS_PROFILE is {name}, but the data node finds no such profile in {config} or {keys}");
    Err(FailureKind::Denied.because(why))
}

/// The time at which a presigned request expires.
fn signature_end(head: &Parts) -> Option<OriginTime> {
    let field = |name| head.uri.query()?.split('&').find_map(|pair| pair.strip_prefix(name));
    let signed = u64::try_from(field("X-Amz-Date=")?.parse::<Timestamp>().ok()?.as_second()).ok()?;
    Some(OriginTime((signed + field("X-Amz-Expires=")?.parse::<u64>().ok()?) * 1_000))
}

/// The library's provider fails if the profile has no `credential_process`. This one then yields nothing.
#[derive(Debug)]
struct ConfiguredProcess;

impl ProvideCredential for ConfiguredProcess {
    type Credential = Credential;

    async fn provide_credential(&self, context: &Context) -> reqsign_core::Result<Option<Credential>> {
        match SharedConfig::new().load(context).await?.get("credential_process") {
            Some(command) => ProcessCredentialProvider::new().with_command(command).provide_credential(context).await,
            None => Ok(None),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bucket_has_its_own_host_only_at_aws_and_without_dots() {
        let url = |endpoint: Option<&str>, region: &str, bucket| {
            Place { endpoint: endpoint.map(str::to_owned), region: region.to_owned() }.bucket_url(bucket)
        };
        assert_eq!(url(None, "eu-west-1", "saved"), "https://saved.s3.eu-west-1.amazonaws.com");
        assert_eq!(url(None, "cn-north-1", "my.saved"), "https://s3.cn-north-1.amazonaws.com.cn/my.saved");
        assert_eq!(url(Some("http://store:9000"), "auto", "saved"), "http://store:9000/saved");
    }
}
