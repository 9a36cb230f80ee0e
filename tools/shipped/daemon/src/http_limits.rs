//! An HTTP server that limits connections, time and request size, so that clients cannot exhaust descriptors or memory.
//!
//! Excess connections get status 503 and oversized bodies 413. The router handles all other requests.

use axum::{
    Router,
    body::Body,
    http::{Request, StatusCode},
    response::{IntoResponse as _, Response},
};
use hyper::{
    body::{Body as _, Incoming},
    server::conn::http1,
    service::{Service as _, service_fn},
};
use hyper_util::{
    rt::{TokioIo, TokioTimer},
    service::TowerToHyperService,
};
use metrics::{Gauge, counter, gauge};
use quarry_proto::call_id::CallId;
use quarry_trust::{CONNECTIONS, CONNECTIONS_REFUSED};
use std::{io::Write as _, sync::Arc, time::Duration};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::{OwnedSemaphorePermit, Semaphore},
    task::JoinSet,
    time::{sleep, timeout},
};

/// Maximum number of concurrent connections.
const CONNECTIONS_MAX: usize = 64;
/// Timeout for reading a request's headers.
const HEADER_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of a request's headers.
const HEAD_BYTES_MAX: usize = 16 << 10;
/// Maximum size of a request body. No route needs one.
const BODY_BYTES_MAX: u64 = 4 << 10;
/// Maximum lifetime of a connection, even an active one.
const CONNECTION_LIFETIME: Duration = Duration::from_secs(30);
/// Backoff after a failed accept.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// The response to connections over the limit.
const OVERLOADED_RESPONSE: &[u8] = b"HTTP/1.1 503 Service Unavailable\r\nRetry-After: 1\r\nConnection: close\r\nContent-Length: 47\r\n\r\ntoo many connections to this port, at most 64\r\n";

/// Counts an open connection against the limit and in the gauge.
struct ConnectionPermit {
    _permit: OwnedSemaphorePermit,
    open_connections: Gauge,
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.open_connections.decrement(1.0);
    }
}

/// Serves until dropped.
pub async fn serve(listener: TcpListener, router: Router) {
    let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let open_connections = gauge!(CONNECTIONS, "listener" => "http", "of" => "anyone");
    let refused = counter!(CONNECTIONS_REFUSED, "listener" => "http", "resource" => "connections");
    let mut connections = JoinSet::new();
    let mut served = 0;
    loop {
        let socket = tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok((socket, _)) => socket,
                Err(error) => {
                    tracing::warn!(%error, "a connection to the admin port could not be accepted");
                    sleep(ACCEPT_PAUSE).await;
                    continue;
                }
            },
            Some(_) = connections.join_next() => continue,
        };
        let Ok(permit) = Arc::clone(&permits).try_acquire_owned() else {
            refused.increment(1);
            reject(socket);
            continue;
        };
        open_connections.increment(1.0);
        let connection = ConnectionPermit { _permit: permit, open_connections: open_connections.clone() };
        let router = router.clone();
        served += 1;
        // As a call, the connection cannot end the daemon by a panic.
        connections.spawn(CallId::new(served).scope(async move {
            let _connection = connection;
            // An error or timeout affects only this client.
            drop(timeout(CONNECTION_LIFETIME, serve_connection(socket, router)).await);
        }));
    }
}

async fn serve_connection(socket: TcpStream, router: Router) -> hyper::Result<()> {
    let routes = TowerToHyperService::new(router);
    let service = service_fn(move |request: Request<Incoming>| {
        let routes = routes.clone();
        async move {
            let found = request.body().size_hint().lower();
            if found > BODY_BYTES_MAX { Ok(too_large(found)) } else { routes.call(request.map(Body::new)).await }
        }
    });
    http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .max_buf_size(HEAD_BYTES_MAX)
        .serve_connection(TokioIo::new(socket), service)
        .await
}

fn too_large(found: u64) -> Response {
    let why = format!("the body of a request is limited to {BODY_BYTES_MAX} bytes here, found {found}\n");
    (StatusCode::PAYLOAD_TOO_LARGE, why).into_response()
}

/// Sends a best-effort 503 and closes the connection.
fn reject(socket: TcpStream) {
    if let Ok(mut socket) = socket.into_std() {
        // The socket is non-blocking. If the write fails, the client just sees a closed connection.
        drop(socket.write(OVERLOADED_RESPONSE));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::routing::get;
    use std::net::SocketAddr;
    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        time::Instant,
    };

    const TIMEOUT: Duration = Duration::from_secs(20);

    async fn start() -> (SocketAddr, JoinSet<()>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut work = JoinSet::new();
        work.spawn(serve(listener, Router::new().route("/", get(|| async { "here" }))));
        (address, work)
    }

    async fn send(address: SocketAddr, head: &str) -> String {
        let mut socket = TcpStream::connect(address).await.unwrap();
        let mut response = String::new();
        let exchange = async {
            // The server may close a rejected connection before the request is written.
            drop(socket.write_all(head.as_bytes()).await);
            drop(socket.read_to_string(&mut response).await);
        };
        timeout(TIMEOUT, exchange).await.unwrap();
        response
    }

    const GET: &str = "GET / HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n";

    #[tokio::test]
    async fn excess_connections_get_503_until_others_close() {
        let (address, _work) = start().await;
        let mut silent = Vec::new();
        for _ in 0..CONNECTIONS_MAX {
            silent.push(TcpStream::connect(address).await.unwrap());
        }
        // The server rejects the connection without waiting for a request.
        let response = send(address, "").await;
        assert!(response.starts_with("HTTP/1.1 503") && response.contains("Retry-After: 1"), "{response}");
        silent.clear();
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let response = send(address, GET).await;
            if response.ends_with("here") {
                break;
            }
            assert!(Instant::now() < deadline, "{response}");
            sleep(Duration::from_millis(5)).await;
        }
    }

    #[tokio::test]
    async fn oversized_bodies_and_headers_are_rejected() {
        let (address, _work) = start().await;
        let response =
            send(address, "GET / HTTP/1.1\r\nHost: x\r\nConnection: close\r\nContent-Length: 5000\r\n\r\n").await;
        assert!(
            response.starts_with("HTTP/1.1 413") && response.contains("limited to 4096 bytes here, found 5000"),
            "{response}"
        );
        let response = send(address, &format!("GET / HTTP/1.1\r\nHost: {}\r\n\r\n", "x".repeat(20_000))).await;
        assert!(response.is_empty() || response.starts_with("HTTP/1.1 431"), "{response}");
        assert!(send(address, GET).await.ends_with("here"));
    }
}
