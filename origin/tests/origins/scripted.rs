//! A server on loopback that gives prepared replies, for the failures and services that no emulator has.

use parking_lot::Mutex;
use reqsign_core::time::Timestamp;
use std::{io, sync::Arc, time::Duration};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::{TcpListener, TcpStream},
    task::JoinHandle,
};

const KEEP_ALIVE: &str = "connection: keep-alive";

pub(crate) struct Scripted {
    pub(crate) url: String,
    requests: Arc<Mutex<Vec<String>>>,
    replies: Arc<Mutex<Vec<String>>>,
    task: JoinHandle<()>,
}

impl Scripted {
    /// Gives one reply per connection, and repeats the last one. After a reply that does not announce the end of its
    /// connection, it reads one more request there and closes the connection without a reply.
    pub(crate) async fn start(replies: &[String]) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let url = format!("http://{}", listener.local_addr().expect("it is bound"));
        let (replies, requests) = (Arc::new(Mutex::new(replies.to_vec())), Arc::new(Mutex::new(Vec::new())));
        let seen = Arc::clone(&requests);
        let script = Arc::clone(&replies);
        let task = tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let Ok(request) = read_request(&mut stream).await else { continue };
                let replies = script.lock().clone();
                let index = seen.lock().len().min(replies.len() - 1);
                seen.lock().push(request);
                let _ = stream.write_all(replies[index].as_bytes()).await;
                if replies[index].contains(KEEP_ALIVE) {
                    tokio::spawn(async move { read_request(&mut stream).await });
                }
            }
        });
        Self { url, requests, replies, task }
    }

    /// Starts anew with other replies, and forgets the requests so far.
    pub(crate) fn set_replies(&self, replies: &[String]) {
        *self.replies.lock() = replies.to_vec();
        self.requests.lock().clear();
    }

    /// The heads and bodies so far.
    pub(crate) fn requests(&self) -> Vec<String> {
        self.requests.lock().clone()
    }
}

impl Drop for Scripted {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn read_request(stream: &mut TcpStream) -> io::Result<String> {
    let (mut reader, mut request) = (BufReader::new(stream), String::new());
    while reader.read_line(&mut request).await? > 2 {}
    let length = request.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    reader.take(length.unwrap_or(0)).read_to_string(&mut request).await?;
    Ok(request)
}

/// Each of `headers` ends with a line break.
pub(crate) fn reply(status: u16, headers: &str, body: &str) -> String {
    let fixed = "connection: close\r\ndate: Wed, 01 Jan 2025 00:00:00 GMT";
    format!("HTTP/1.1 {status} X\r\n{fixed}\r\ncontent-length: {}\r\n{headers}\r\n{body}", body.len())
}

pub(crate) fn failure(status: u16, code: &str) -> String {
    reply(status, "", &format!("<Error><Code>{code}</Code><Message>the request had a PRIVATE</Message></Error>"))
}

/// The reply of STS to `action`, with keys whose ID starts with `id` and that last `seconds`.
pub(crate) fn assumed(action: &str, id: &str, seconds: u64) -> String {
    let end = (Timestamp::now() + Duration::from_secs(seconds)).format_rfc3339_zulu();
    let keys = format!(
        "<Credentials><AccessKeyId>{id:0<16}</AccessKeyId><SecretAccessKey>s</SecretAccessKey>\
         <SessionToken>t</SessionToken><Expiration>{end}</Expiration></Credentials>"
    );
    reply(200, "", &format!("<{action}Response><{action}Result>{keys}</{action}Result></{action}Response>"))
}

/// Makes a reply leave a connection in the client's pool that fails the next request.
pub(crate) fn with_dying_connection(reply: &str) -> String {
    reply.replace("connection: close", KEEP_ALIVE)
}
