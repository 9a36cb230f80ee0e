//! Finds a bucket's endpoint and region in the environment and the AWS profile.

use super::config_file::ConfigFile;
use crate::{
    FailureKind, OriginError,
    cloud::{credential_error, endpoint},
};
use http::Uri;
use reqsign_aws_v4::{Profile, SharedConfig};
use reqsign_core::Context;
use std::net::Ipv4Addr;

pub(super) const DEFAULT_REGION: &str = "us-east-1";

#[derive(Clone, Debug)]
pub(super) struct Place {
    /// `None` for Amazon S3 itself.
    pub(super) endpoint: Option<String>,
    pub(super) region: String,
    /// Whether the bucket belongs in the host name instead of the path.
    is_virtual: bool,
    /// The profile's file of root certificates.
    pub(super) ca_bundle: Option<String>,
}

impl Place {
    pub(super) async fn find(context: &Context) -> Result<Self, OriginError> {
        let file = ConfigFile::read(context, &ConfigFile::path(context)).await;
        check_profile(context, &file).await?;
        let profile = SharedConfig::new().load(context).await.map_err(|error| credential_error(&error))?;
        let endpoint = custom_endpoint(context, &file, &profile)?;

        let region = profile.region().unwrap_or(DEFAULT_REGION).to_owned();
        if !region.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte)) {
            return Err(FailureKind::Refused.because("AWS_REGION must be a name such as eu-west-1"));
        }

        let style = context.env_var("AWS_S3_ADDRESSING_STYLE");
        let is_virtual = match style.or_else(|| file.of_profile(profile.name(), "s3.addressing_style")).as_deref() {
            None | Some("auto") => endpoint.is_none(),
            Some("virtual") => true,
            Some("path") => false,
            Some(_) => {
                let why = "AWS_S3_ADDRESSING_STYLE or the profile's addressing_style must be auto, virtual or path";
                return Err(FailureKind::Refused.because(why));
            }
        };
        let ca_bundle = profile.get("ca_bundle").filter(|path| !path.is_empty());
        Ok(Self { endpoint, region, is_virtual, ca_bundle: ca_bundle.and_then(|path| context.expand_home_dir(path)) })
    }

    pub(super) fn bucket_url(&self, bucket: &str) -> String {
        let region = &self.region;
        let domain = if region.starts_with("cn-") { "amazonaws.com.cn" } else { "amazonaws.com" };
        let base = self.endpoint.clone().unwrap_or_else(|| format!("https://s3.{region}.{domain}"));

        // A store's certificate covers a bucket's host only if the name is one label, and an address has no subdomains.
        let is_label = bucket.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'));
        let is_address = |host: String| host.starts_with('[') || host.parse::<Ipv4Addr>().is_ok();
        if self.is_virtual && is_label && !self.custom_host().is_some_and(is_address) {
            return base.replacen("://", &format!("://{bucket}."), 1);
        }
        format!("{base}/{bucket}")
    }

    /// Fails for a store whose documentation rules out conditional commits.
    pub(super) fn check_has_conditions(&self) -> Result<(), OriginError> {
        if self.custom_host().is_some_and(|host| host.ends_with(".googleapis.com")) {
            return Err(FailureKind::Refused.because(
                "Google Cloud Storage has no conditions on multipart uploads, so an upload could replace a newer \
                 object; Quarry can only read from it",
            ));
        }
        Ok(())
    }

    fn custom_host(&self) -> Option<String> {
        Some(self.endpoint.as_ref()?.parse::<Uri>().ok()?.host()?.to_ascii_lowercase())
    }
}

/// Follows the order of the AWS SDKs.
fn custom_endpoint(context: &Context, file: &ConfigFile, profile: &Profile) -> Result<Option<String>, OriginError> {
    for variable in ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"] {
        if let Some(text) = context.env_var(variable) {
            return endpoint(&text, variable).map(Some);
        }
    }

    let mut text = file.of_profile(profile.name(), "endpoint_url");
    text = profile.endpoint_url().map(str::to_owned).or(text);
    if let Some(name) = file.of_profile(profile.name(), "services") {
        let section = format!("services {name}");
        if !file.has(&section) {
            let why = format!("the AWS profile names [{section}], which {} lacks", ConfigFile::path(context));
            return Err(FailureKind::Refused.because(why));
        }
        text = file.get(&section, "s3.endpoint_url").or(text);
    }
    text.map(|text| endpoint(&text, "the AWS profile's endpoint_url")).transpose()
}

/// Fails if `AWS_PROFILE` names no profile. The library would treat it as empty, and use another identity and endpoint.
async fn check_profile(context: &Context, file: &ConfigFile) -> Result<(), OriginError> {
    let Some(name) = context.env_var("AWS_PROFILE").filter(|name| name != "default") else { return Ok(()) };
    let keys = context.env_var("AWS_SHARED_CREDENTIALS_FILE").unwrap_or_else(|| "~/.aws/credentials".to_owned());
    if file.has(&format!("profile {name}")) || ConfigFile::read(context, &keys).await.has(&name) {
        return Ok(());
    }
    let config = ConfigFile::path(context);
    let why = format!("AWS_PROFILE is {name}, but the data node finds no such profile in {config} or {keys}");
    Err(FailureKind::Denied.because(why))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn place(endpoint: Option<&str>, region: &str) -> Place {
        Place { endpoint: endpoint.map(str::to_owned), region: region.to_owned(), is_virtual: true, ca_bundle: None }
    }

    #[test]
    fn a_bucket_has_its_own_host_only_without_dots_and_below_a_name() {
        let url = |endpoint, region, bucket| place(endpoint, region).bucket_url(bucket);
        assert_eq!(url(None, "eu-west-1", "saved"), "https://saved.s3.eu-west-1.amazonaws.com");
        assert_eq!(url(None, "cn-north-1", "my.saved"), "https://s3.cn-north-1.amazonaws.com.cn/my.saved");
        assert_eq!(url(Some("http://store:9000"), "auto", "saved"), "http://saved.store:9000");
        assert_eq!(url(Some("http://[::1]:9000"), "auto", "saved"), "http://[::1]:9000/saved");
    }

    #[test]
    fn google_cloud_storage_is_known_to_lack_conditions() {
        let check = |endpoint| place(Some(endpoint), "auto").check_has_conditions();
        assert!(check("https://storage.googleapis.com:443").unwrap_err().why.contains("multipart uploads"));
        assert_eq!(check("http://store:9000"), Ok(()));
    }
}
