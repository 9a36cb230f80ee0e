//! A plain HTTP client that shares no code with the origins, so that it can check them.

use crate::{AWS_KEY_ID, AWS_SECRET};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use reqsign_core::time::Timestamp;
use ring::{digest, hmac};
use std::{
    io::{self, Read as _, Write as _},
    net::{SocketAddr, TcpStream},
    time::Duration,
};

const TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) struct Reply {
    pub(crate) status: u16,
    pub(crate) body: Vec<u8>,
    head: String,
}

impl Reply {
    #[track_caller]
    pub(crate) fn expect(self, statuses: &[u16]) -> Self {
        assert!(statuses.contains(&self.status), "{}\n{}", self.head, String::from_utf8_lossy(&self.body));
        self
    }

    pub(crate) fn header(&self, name: &str) -> &str {
        let found =
            self.head.lines().filter_map(|line| line.split_once(": ")).find(|it| it.0.eq_ignore_ascii_case(name));
        found.unwrap_or_else(|| panic!("no {name} in {}", self.head)).1
    }

    pub(crate) fn element(&self, name: &str) -> String {
        let text = String::from_utf8_lossy(&self.body);
        let found = text.split_once(&format!("<{name}>")).and_then(|(_, rest)| rest.split('<').next());
        found.unwrap_or_else(|| panic!("no {name} in {text}")).to_owned()
    }
}

pub(crate) fn encode(path: &str) -> String {
    const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'/').remove(b'-').remove(b'.').remove(b'_').remove(b'~');
    utf8_percent_encode(path, ESCAPED).to_string()
}

/// The headers of an AWS signature. The path must be encoded, and the parameters of the query sorted.
pub(crate) fn sign(address: SocketAddr, method: &str, path: &str, query: &str) -> String {
    let now = Timestamp::now();
    let time = now.format_iso8601();
    let scope = format!("{}/us-east-1/s3/aws4_request", now.format_date());
    let query = if query.is_empty() || query.contains('=') { query.to_owned() } else { format!("{query}=") };
    let names = "host;x-amz-content-sha256;x-amz-date";
    let payload = "UNSIGNED-PAYLOAD";
    let values = format!("host:{address}\nx-amz-content-sha256:{payload}\nx-amz-date:{time}\n");
    let request = format!("{method}\n/{path}\n{query}\n{values}\n{names}\n{payload}");
    let hash = hex::encode(digest::digest(&digest::SHA256, request.as_bytes()));
    let mac = |key: Vec<u8>, text: &str| {
        hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), text.as_bytes()).as_ref().to_vec()
    };
    let key = scope.split('/').fold(format!("AWS4{AWS_SECRET}").into_bytes(), mac);
    let signature = hex::encode(mac(key, &format!("AWS4-HMAC-SHA256\n{time}\n{scope}\n{hash}")));
    format!(
        "x-amz-content-sha256: {payload}\r\nx-amz-date: {time}\r\nAuthorization: AWS4-HMAC-SHA256 \
         Credential={AWS_KEY_ID}/{scope}, SignedHeaders={names}, Signature={signature}\r\n"
    )
}

/// Sends one request as HTTP/1.0, so that the reply is not chunked and ends with the connection.
pub(crate) fn send(address: SocketAddr, method: &str, target: &str, headers: &str, body: &[u8]) -> Reply {
    let exchange = || -> io::Result<Vec<u8>> {
        let mut stream = TcpStream::connect(address)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.set_write_timeout(Some(TIMEOUT))?;
        let length = body.len();
        let head =
            format!("{method} {target} HTTP/1.0\r\nHost: {address}\r\nContent-Length: {length}\r\n{headers}\r\n");
        stream.write_all(head.as_bytes())?;
        stream.write_all(body)?;
        let mut reply = Vec::new();
        stream.read_to_end(&mut reply)?;
        Ok(reply)
    };
    let mut body = exchange().unwrap_or_else(|error| panic!("{method} {target} at {address}: {error}"));
    let end = body.windows(4).position(|it| it == b"\r\n\r\n").expect("the reply has a head");
    let head = String::from_utf8_lossy(body.drain(..end + 4).as_slice()).into_owned();
    let status = head.split(' ').nth(1).and_then(|it| it.parse().ok()).expect("the reply has a status");
    Reply { status, body, head }
}
