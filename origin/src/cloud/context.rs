//! Gives the credential library its environment, files, commands, HTTP and cryptography.

use super::{Delivery, Response, Transport, aws_files, codes::classify};
use crate::{FailureKind, OriginError, Settings};
use bytes::Bytes;
use reqsign_core::{
    CommandExecute, CommandOutput, Context, Env, Error, FileRead, HttpSend, Result, crypto::CryptoProvider,
};
use ring::{digest, hmac, rand::SystemRandom, rsa, signature::RSA_PKCS1_SHA256};
use rustls::pki_types::{PrivateKeyDer, pem::PemObject as _};
use std::{collections::HashMap, path::PathBuf, process::Stdio, sync::Arc, time::Duration};
use tokio::{process::Command, task::spawn_blocking};

pub(crate) fn context(settings: &Settings, transport: &Arc<Transport>) -> Context {
    let host = Host { settings: settings.clone(), transport: Arc::clone(transport) };
    let context = Context::new().with_env(host.clone()).with_crypto(Ring).with_file_read(host.clone());
    context.with_command_execute(host.clone()).with_http_send(host)
}

#[derive(Clone, Debug)]
struct Host {
    settings: Settings,
    transport: Arc<Transport>,
}

/// The library's own `StaticEnv` shows every value in its `Debug` output.
impl Env for Host {
    fn var(&self, key: &str) -> Option<String> {
        self.settings.variables.get(key).cloned()
    }

    fn vars(&self) -> HashMap<String, String> {
        self.settings.variables.clone()
    }

    fn home_dir(&self) -> Option<PathBuf> {
        self.var("HOME").map(PathBuf::from)
    }
}

impl FileRead for Host {
    async fn file_read(&self, path: &str) -> Result<Vec<u8>> {
        let is_aws_file = aws_files::is_aws_file(path, |name| self.var(name));
        let path = path.to_owned();
        let bytes = spawn_blocking(move || std::fs::read(path)).await.map_err(std::io::Error::other)??;
        Ok(if is_aws_file { aws_files::normalized(&String::from_utf8_lossy(&bytes)).into_bytes() } else { bytes })
    }
}

impl CommandExecute for Host {
    /// Discards the standard error, because the library would put it into its messages.
    async fn command_execute(&self, program: &str, args: &[&str]) -> Result<CommandOutput> {
        let mut command = Command::new(program);
        command.args(args).env_clear().envs(&self.settings.variables).kill_on_drop(true);
        let child = command.stdin(Stdio::null()).stderr(Stdio::null()).stdout(Stdio::piped()).spawn();
        let child = child.map_err(|error| Error::config_invalid(format!("cannot run {program}: {error}")))?;
        let output = child.wait_with_output().await?;
        Ok(CommandOutput { status: output.status.code().unwrap_or(-1), stdout: output.stdout, stderr: Vec::new() })
    }
}

impl HttpSend for Host {
    async fn http_send(&self, request: http::Request<Bytes>) -> Result<http::Response<Bytes>> {
        let transient = |error: OriginError| Error::unexpected(error.why).set_retryable(true);
        let (head, body) = request.into_parts();
        let host = head.uri.host().unwrap_or_default().to_owned();
        let delivery = if head.method.is_idempotent() { Delivery::Repeatable } else { Delivery::Once };
        let reply = self.transport.exchange_bytes(head, body, delivery).await;
        let reply = reply.map_err(|no_reply| transient(no_reply.into()))?;
        // The library would quote the body of a failure, so it gets only the status and the error code.
        let mut reply = Response::new(reply, Duration::ZERO).await;
        if !reply.status().is_success() {
            let status = reply.status().as_u16();
            let message = format!("{host} answered {status} {}", reply.code);
            // Azure's metadata service answers 410 while it is being updated.
            if status == 410 || classify(status, &reply.code).0 == FailureKind::Unavailable {
                return Err(Error::rate_limited(message.trim_end()).set_retryable(true));
            }
            return Err(Error::credential_invalid(message.trim_end()).set_retryable(false));
        }
        Ok(http::Response::new(reply.bytes().await.map_err(transient)?))
    }
}

#[derive(Debug)]
pub(crate) struct Ring;

impl CryptoProvider for Ring {
    fn sha1(&self, input: &[u8]) -> Result<[u8; 20]> {
        Ok(array(digest::digest(&digest::SHA1_FOR_LEGACY_USE_ONLY, input)))
    }

    fn sha256(&self, input: &[u8]) -> Result<[u8; 32]> {
        Ok(array(digest::digest(&digest::SHA256, input)))
    }

    fn hmac_sha1(&self, key: &[u8], input: &[u8]) -> Result<[u8; 20]> {
        Ok(array(hmac::sign(&hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, key), input)))
    }

    fn hmac_sha256(&self, key: &[u8], input: &[u8]) -> Result<[u8; 32]> {
        Ok(array(hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), input)))
    }

    fn rsa_pkcs1v15_sha256_sign(&self, private_key_pem: &[u8], message: &[u8]) -> Result<Vec<u8>> {
        let invalid = || Error::credential_invalid("the private key is not an unencrypted RSA key");
        let key = match PrivateKeyDer::from_pem_slice(private_key_pem) {
            Ok(PrivateKeyDer::Pkcs1(key)) => rsa::KeyPair::from_der(key.secret_pkcs1_der()),
            Ok(PrivateKeyDer::Pkcs8(key)) => rsa::KeyPair::from_pkcs8(key.secret_pkcs8_der()),
            _ => return Err(invalid()),
        };
        let key = key.map_err(|_| invalid())?;
        let mut signature = vec![0; key.public().modulus_len()];
        key.sign(&RSA_PKCS1_SHA256, &SystemRandom::new(), message, &mut signature).map_err(|_| invalid())?;
        Ok(signature)
    }
}

fn array<const N: usize>(output: impl AsRef<[u8]>) -> [u8; N] {
    output.as_ref().try_into().expect("the algorithm has this output length")
}
