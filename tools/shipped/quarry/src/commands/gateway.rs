//! Runs `quarry gateway` until SIGTERM or Ctrl-C.

use crate::{
    cli::GatewayArgs,
    commands::values::{DeadlineScope, connect},
};
use axum::{
    Router,
    http::{StatusCode, header::CONTENT_TYPE},
    routing::get,
};
use quarry_client::{CallError, Client, NamespaceError, NodeId};
use quarry_daemon::{
    args::LogFormat,
    descriptors,
    http::EXPOSITION,
    http_limits, logs,
    metrics::{Exporter, UPKEEP},
    panics,
    serve::ShutdownSignals,
    service_manager::notify,
};
use quarry_gateway::{Gateway, Rights, Settings, SocketSettings, TlsSettings};
use quarry_tools_common::{
    exit::{Failure, Format},
    stdout::line,
};
use sd_notify::NotifyState;
use serde_json::json;
use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::{
    net::TcpListener,
    task::JoinSet,
    time::{interval, sleep},
};
use tracing::{error, info, warn};

/// `s3s` logs every refused request as an error, and signed requests at its lower levels.
const LOG_FILTER: &str = "info,s3s=off";
const CREDENTIALS_CHECK_PAUSE: Duration = Duration::from_secs(2);

/// A gateway is ready while it listens and the cluster accepts its credentials. Readiness ignores cluster outages,
/// which would affect all gateways at once.
#[derive(Default)]
struct Readiness {
    is_serving: AtomicBool,
    is_rejected: AtomicBool,
}

impl Readiness {
    fn obstacle(&self) -> Option<&'static str> {
        if !self.is_serving.load(Ordering::Relaxed) {
            return Some("the gateway is starting or draining\n");
        }
        self.is_rejected.load(Ordering::Relaxed).then_some("the cluster rejects the gateway's credentials\n")
    }

    /// Asks the cluster itself, because a load balancer sends no requests to a gateway that is not ready.
    async fn check_credentials(&self, client: &Client) {
        loop {
            sleep(CREDENTIALS_CHECK_PAUSE).await;
            match client.list_namespaces().await {
                Ok(_) => self.is_rejected.store(false, Ordering::Relaxed),
                Err(NamespaceError::Call(CallError::Untrusted { why })) => {
                    if !self.is_rejected.swap(true, Ordering::Relaxed) {
                        error!(reason = why, "the cluster rejects the gateway's credentials");
                    }
                }
                Err(_) => {}
            }
        }
    }
}

pub(crate) async fn run(args: &GatewayArgs, log_format: Option<LogFormat>, format: Format) -> Result<(), Failure> {
    let mut shutdown = ShutdownSignals::of_daemon()?;
    logs::start(None, LOG_FILTER, log_format)?;
    descriptors::raise();
    let readiness = Arc::new(Readiness::default());
    let mut admin_tasks = JoinSet::new();
    let admin = match args.admin_listen {
        Some(address) => Some(open_admin_port(address, &readiness, &mut admin_tasks).await?),
        None => None,
    };
    let client = tokio::select! {
        client = connect(&args.connect, DeadlineScope::Series) => client?,
        () = shutdown.wait() => return Ok(()),
    };
    let gateway = Gateway::bind(client.clone(), &settings(args)).await.map_err(Failure::error)?;
    let endpoint = gateway.endpoint();
    if args.tls_certificate.is_none() && !args.listen.ip().is_loopback() {
        warn!("TLS is off: requests are signed, but the network can read objects and repeat requests");
    }
    readiness.is_serving.store(true, Ordering::Relaxed);
    notify(&[NotifyState::Ready]);
    info!(endpoint, socket = ?args.socket, ?admin, "the gateway serves");
    if format == Format::Json {
        line(json!({ "endpoint": endpoint, "socket": args.socket, "admin_address": admin }))?;
    }
    let stop = async {
        shutdown.wait().await;
        readiness.is_serving.store(false, Ordering::Relaxed);
        notify(&[NotifyState::Stopping]);
        info!("the gateway drains");
    };
    tokio::select! {
        () = gateway.serve(stop, args.stop_timeout) => {}
        // As a task of its own, this loop could end unnoticed by a panic within one of its calls.
        () = readiness.check_credentials(&client), if admin.is_some() => {}
        failure = panics::failure_of("gateway") => return Err(failure),
    }
    if let Err(error) = client.close().await {
        warn!(%error, "failed to close the client");
    }
    Ok(())
}

fn settings(args: &GatewayArgs) -> Settings {
    let namespaces = Some(args.socket_namespaces.clone()).filter(|names| !names.is_empty());
    let rights = Rights { role: args.socket_role, namespaces };
    let tls = args.tls_certificate.clone().zip(args.tls_key.clone());
    Settings {
        listen: args.listen,
        tls: tls.map(|(certificate, key)| TlsSettings { certificate, key }),
        keys: args.keys.clone(),
        socket: args.socket.clone().map(|path| SocketSettings { path, mode: args.socket_mode, rights }),
        domains: args.domains.clone(),
        bucket_origin: args.bucket_origin.clone(),
        bucket_copies: args.bucket_copies,
        connections: args.connections,
        buffer_bytes: args.buffers,
        rclone_md5_bytes: args.rclone_md5_up_to,
        client_timeout: args.client_timeout,
    }
}

async fn open_admin_port(
    address: SocketAddr,
    readiness: &Arc<Readiness>,
    tasks: &mut JoinSet<()>,
) -> Result<SocketAddr, Failure> {
    let failed = |error| Failure::error(format!("--admin-listen {address}: {error}"));
    let listener = TcpListener::bind(address).await.map_err(failed)?;
    let address = listener.local_addr().map_err(failed)?;
    // A gateway has neither a node number nor a data folder, so it reports no disk.
    let exporter = Exporter::install("gateway", NodeId(0), "".into()).map_err(Failure::error)?;
    let ready = Arc::clone(readiness);
    let rendering = exporter.clone();
    let metrics = move || async move { ([(CONTENT_TYPE, EXPOSITION)], rendering.render(ready.obstacle().is_none())) };
    let ready = Arc::clone(readiness);
    let readiness = move || async move {
        ready.obstacle().map_or((StatusCode::OK, "ready\n"), |why| (StatusCode::SERVICE_UNAVAILABLE, why))
    };
    let router = Router::new()
        .route("/metrics", get(metrics))
        .route("/readyz", get(readiness))
        .route("/livez", get(|| async { "alive\n" }));
    tasks.spawn(http_limits::serve(listener, router));
    tasks.spawn(async move {
        let mut ticks = interval(UPKEEP);
        loop {
            ticks.tick().await;
            exporter.upkeep();
        }
    });
    Ok(address)
}
