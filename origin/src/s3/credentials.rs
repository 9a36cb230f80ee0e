//! The sources of AWS credentials.
//!
//! This module follows a profile's roles itself. The library would assume them only with keys or SSO, and only at
//! Amazon's own STS.

use super::place::DEFAULT_REGION;
use crate::cloud::Chain;
use reqsign_aws_v4::{
    AssumeRoleCredentialProvider, AssumeRoleWithWebIdentityCredentialProvider, Credential, ECSCredentialProvider,
    EnvCredentialProvider, IMDSv2CredentialProvider, ProcessCredentialProvider, Profile, ProfileCredentialProvider,
    RequestSigner, SSOCredentialProvider, SharedConfig, StaticCredentialProvider,
};
use reqsign_core::{Context, Error, ProvideCredential, ProvideCredentialDyn as _, Result, Signer};

pub(super) fn chain() -> Chain<Credential> {
    let mut chain = Chain::new("set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY or AWS_PROFILE, or give it a role");
    chain.push("the environment", EnvCredentialProvider::new());
    chain.push("the AWS profile", SelectedProfile);
    chain.push("the web identity", AssumeRoleWithWebIdentityCredentialProvider::default());
    chain.push("credential_process", ConfiguredProcess);
    chain.push("the container's role", ECSCredentialProvider::default());
    chain.push_guess("the instance's role", IMDSv2CredentialProvider::default());
    chain
}

/// The role, the keys or the SSO login of the selected profile.
#[derive(Debug)]
struct SelectedProfile;

impl ProvideCredential for SelectedProfile {
    type Credential = Credential;

    async fn provide_credential(&self, context: &Context) -> Result<Option<Credential>> {
        let profile = SharedConfig::new().load(context).await?;
        if profile.get("role_arn").is_none() {
            return keys_or_login(context, &profile).await;
        }

        let region = profile.region().unwrap_or(DEFAULT_REGION).to_owned();
        let (mut credential, roles) = find_source(context, profile, &region).await?;
        for role in roles.iter().rev() {
            credential = assume(context, role, &region, &credential).await?;
        }
        Ok(Some(credential))
    }
}

/// The selected profile's `credential_process`, if it has one.
#[derive(Debug)]
struct ConfiguredProcess;

impl ProvideCredential for ConfiguredProcess {
    type Credential = Credential;

    async fn provide_credential(&self, context: &Context) -> Result<Option<Credential>> {
        run_process(context, &SharedConfig::new().load(context).await?).await
    }
}

/// Follows `source_profile` until it finds credentials. Also returns the profiles on the way, whose roles remain to be
/// assumed.
async fn find_source(context: &Context, mut profile: Profile, region: &str) -> Result<(Credential, Vec<Profile>)> {
    let mut roles: Vec<Profile> = Vec::new();
    let found = loop {
        // A profile that has keys may be its own source.
        let is_visited = roles.iter().any(|role| role.name() == profile.name());
        let role = if is_visited { None } else { profile.get("role_arn") };
        let Some(role) = role else {
            let found = keys_or_login(context, &profile).await?;
            break if found.is_some() { found } else { run_process(context, &profile).await? };
        };

        if let Some(file) = profile.get("web_identity_token_file") {
            let mut provider = AssumeRoleWithWebIdentityCredentialProvider::with_config(role.to_owned(), file.into());
            provider = provider.with_region(region.to_owned()).with_regional_sts_endpoint();
            if let Some(name) = profile.get("role_session_name") {
                provider = provider.with_role_session_name(name.to_owned());
            }
            break provider.provide_credential_dyn(context).await?;
        }

        roles.push(profile.clone());
        let next = match (profile.get("source_profile"), profile.get("credential_source")) {
            (Some(name), None) => SharedConfig::new().with_profile(name),
            (None, Some(source)) => break named_source(context, &profile, source).await?,
            _ => {
                return Err(invalid(
                    &profile,
                    "needs one of source_profile, credential_source and web_identity_token_file",
                ));
            }
        };
        profile = next.load(context).await?;
    };
    let missing = || invalid(&profile, "has no credentials for a role: check source_profile or credential_source");
    Ok((found.ok_or_else(missing)?, roles))
}

async fn keys_or_login(context: &Context, profile: &Profile) -> Result<Option<Credential>> {
    let keys = ProfileCredentialProvider::default().with_profile(profile.name());
    match keys.provide_credential_dyn(context).await? {
        Some(keys) => Ok(Some(keys)),
        None => SSOCredentialProvider::default().with_profile(profile.name()).provide_credential_dyn(context).await,
    }
}

async fn run_process(context: &Context, profile: &Profile) -> Result<Option<Credential>> {
    let Some(command) = profile.get("credential_process") else { return Ok(None) };
    ProcessCredentialProvider::new().with_command(command).provide_credential_dyn(context).await
}

async fn named_source(context: &Context, profile: &Profile, source: &str) -> Result<Option<Credential>> {
    match source.to_ascii_lowercase().as_str() {
        "environment" => EnvCredentialProvider::new().provide_credential_dyn(context).await,
        "ecscontainer" => ECSCredentialProvider::default().provide_credential_dyn(context).await,
        "ec2instancemetadata" => IMDSv2CredentialProvider::default().provide_credential_dyn(context).await,
        _ => Err(invalid(profile, "needs Environment, EcsContainer or Ec2InstanceMetadata as its credential_source")),
    }
}

/// Assumes the role of `profile` with the credentials `source`.
async fn assume(context: &Context, profile: &Profile, region: &str, source: &Credential) -> Result<Credential> {
    let mut keys = StaticCredentialProvider::new(&source.access_key_id, &source.secret_access_key);
    if let Some(token) = &source.session_token {
        keys = keys.with_session_token(token);
    }
    let signer = Signer::new(context.clone(), keys, RequestSigner::new("sts", region));

    let role = profile.get("role_arn").unwrap_or_default().to_owned();
    let mut provider =
        AssumeRoleCredentialProvider::new(role, signer).with_region(region.to_owned()).with_regional_sts_endpoint();
    if let Some(name) = profile.get("role_session_name") {
        provider = provider.with_role_session_name(name.to_owned());
    }
    if let Some(id) = profile.get("external_id") {
        provider = provider.with_external_id(id.to_owned());
    }
    if let Some(seconds) = profile.get("duration_seconds") {
        let seconds = seconds.parse().map_err(|_| invalid(profile, "needs a number as its duration_seconds"))?;
        provider = provider.with_duration_seconds(seconds);
    }
    provider.provide_credential_dyn(context).await?.ok_or_else(|| invalid(profile, "got no credentials for its role"))
}

fn invalid(profile: &Profile, what: &str) -> Error {
    Error::config_invalid(format!("the profile {} {what}", profile.name()))
}
