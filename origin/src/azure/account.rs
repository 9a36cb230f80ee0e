//! Finds a storage account's endpoint and credentials in the environment.

use crate::{
    FailureKind, OriginError, Settings,
    cloud::{Chain, endpoint},
};
use reqsign_azure_storage::{
    AzureCliCredentialProvider, ClientCertificateCredentialProvider, ClientSecretCredentialProvider, Credential,
    ImdsCredentialProvider, WorkloadIdentityCredentialProvider,
};
use reqsign_core::{Context, ProvideCredential, hash::base64_decode};

const CONNECTION_STRING: &str = "AZURE_STORAGE_CONNECTION_STRING";
const ENDPOINT: &str = "AZURE_STORAGE_SERVICE_ENDPOINT";
const SELECTION: &str = "AZURE_TOKEN_CREDENTIALS";

/// The account's URL and its chain of credentials.
pub(super) fn find(account: &str, settings: &Settings) -> Result<(String, Chain<Credential>), OriginError> {
    let connection = settings.variable(&[CONNECTION_STRING]).unwrap_or_default();
    let field = |name: &str| {
        let mut pairs = connection.split(';').filter_map(|pair| pair.split_once('='));
        pairs.find(|pair| pair.0.trim().eq_ignore_ascii_case(name)).map(|pair| pair.1.trim())
    };
    let setting = |name, variables| field(name).or_else(|| settings.variable(variables));
    let key = setting("AccountKey", &["AZURE_STORAGE_KEY", "AZURE_STORAGE_ACCOUNT_KEY"]);
    let token = setting("SharedAccessSignature", &["AZURE_STORAGE_SAS_TOKEN"]);
    let custom = setting("BlobEndpoint", &[ENDPOINT, "AZURE_STORAGE_ENDPOINT"]);
    let owner = setting("AccountName", &["AZURE_STORAGE_ACCOUNT", "AZURE_STORAGE_ACCOUNT_NAME"]);
    let denied = |why: String| Err(FailureKind::Denied.because(why));
    if !connection.is_empty() && ["AccountKey", "SharedAccessSignature", "BlobEndpoint"].map(field) == [None; 3] {
        return denied(format!("{CONNECTION_STRING} has no AccountKey, SharedAccessSignature or BlobEndpoint"));
    }
    if key.or(token).or(custom).is_some() && owner.is_some_and(|owner| owner != account) {
        return denied(format!("the data node's AZURE_STORAGE_* variables are for another account than {account}"));
    }
    if key.is_some_and(|key| base64_decode(key).is_err()) {
        return denied("the storage account's key in the data node's environment is not Base64".to_owned());
    }

    let scheme = field("DefaultEndpointsProtocol").unwrap_or("https");
    let usual = format!("{scheme}://{account}.blob.{}", field("EndpointSuffix").unwrap_or("core.windows.net"));
    let url = endpoint(custom.unwrap_or(&usual), &format!("{ENDPOINT} or the connection string's endpoint"))?;

    let mut chain = Chain::new("set AZURE_STORAGE_KEY or AZURE_STORAGE_CONNECTION_STRING, or give it an identity");
    let key = key.map(|key| Credential::with_shared_key(account, key));
    match key.or_else(|| token.map(Credential::with_sas_token)) {
        Some(credential) => chain.push("the environment", Fixed(credential)),
        None => add_identities(&mut chain, settings.variable(&[SELECTION]))?,
    }
    Ok((url, chain))
}

/// Follows the order and the selection of the Azure SDKs' `DefaultAzureCredential`.
fn add_identities(chain: &mut Chain<Credential>, selection: Option<&str>) -> Result<(), OriginError> {
    let [environment, workload, managed, cli] = match selection.map(str::to_ascii_lowercase).as_deref() {
        None => [true; 4],
        Some("prod") => [true, true, true, false],
        Some("environmentcredential") => [true, false, false, false],
        Some("workloadidentitycredential") => [false, true, false, false],
        Some("managedidentitycredential") => [false, false, true, false],
        Some("dev" | "azureclicredential") => [false, false, false, true],
        Some(_) => {
            return Err(FailureKind::Denied.because(format!(
                "{SELECTION} must be prod, dev, EnvironmentCredential, WorkloadIdentityCredential, \
                 ManagedIdentityCredential or AzureCliCredential"
            )));
        }
    };
    if environment {
        chain.push("the client secret", ClientSecretCredentialProvider::new());
        chain.push("the client certificate", ClientCertificateCredentialProvider::new());
    }
    if workload {
        chain.push("the workload identity", WorkloadIdentityCredentialProvider::new());
    }
    if managed {
        chain.push_guess("the managed identity", ImdsCredentialProvider::new());
    }
    if cli {
        chain.push_guess("the Azure CLI", AzureCliCredentialProvider::new());
    }
    Ok(())
}

#[derive(Debug)]
struct Fixed(Credential);

impl ProvideCredential for Fixed {
    type Credential = Credential;

    async fn provide_credential(&self, _: &Context) -> reqsign_core::Result<Option<Credential>> {
        Ok(Some(self.0.clone()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn url(variables: &[(&str, &str)]) -> Result<String, String> {
        let settings = Settings::with_environment(None, variables.iter().copied());
        find("saved", &settings).map(|(url, _)| url).map_err(|error| error.why)
    }

    #[test]
    fn the_endpoint_comes_from_the_account_or_the_environment() {
        assert_eq!(url(&[]).unwrap(), "https://saved.blob.core.windows.net");
        let china = "AccountName=saved;accountkey=c2VjcmV0;EndpointSuffix=core.chinacloudapi.cn;\n";
        assert_eq!(url(&[(CONNECTION_STRING, china)]).unwrap(), "https://saved.blob.core.chinacloudapi.cn");
        assert_eq!(url(&[(ENDPOINT, "http://store:1/saved/")]).unwrap(), "http://store:1/saved");
    }

    #[test]
    fn a_wrong_setting_is_named_but_not_repeated() {
        for (name, value, named) in [
            (CONNECTION_STRING, "AccountName=secret;AccountKey=AAAA", "another account"),
            (CONNECTION_STRING, "secret", CONNECTION_STRING),
            ("AZURE_STORAGE_KEY", "secret!", "Base64"),
            (ENDPOINT, "https://store/?sig=secret", ENDPOINT),
            (ENDPOINT, "secret:10000", ENDPOINT),
            (SELECTION, "secret", SELECTION),
        ] {
            let why = url(&[(name, value)]).unwrap_err();
            assert!(why.contains(named) && !why.contains("secret"), "{why}");
        }
    }
}
