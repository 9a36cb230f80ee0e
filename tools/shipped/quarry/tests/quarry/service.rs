//! Notifications over `NOTIFY_SOCKET`, as for systemd units of `Type=notify`.

use crate::{DEADLINE, eventually, quarry};
use quarry_admin as admin;
use quarry_admin::{BootstrapPlan, scrape::get};
use quarry_daemon::local::PARENT_VARIABLE;
use quarry_local::{LocalCluster, LocalSpec, Member, PanicCheck};
use std::{
    cell::RefCell,
    fs::File,
    io,
    os::unix::net::UnixDatagram,
    path::{Path, PathBuf},
    process::{Child, Stdio},
    time::Duration,
};

const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// A fake service manager for one service.
struct Manager {
    socket: UnixDatagram,
    path: PathBuf,
    received: RefCell<Vec<String>>,
}

impl Manager {
    fn new(dir: &Path, name: &str) -> Self {
        let path = dir.join(name);
        let socket = UnixDatagram::bind(&path).unwrap();
        socket.set_nonblocking(true).unwrap();
        Self { socket, path, received: RefCell::default() }
    }

    /// All messages received so far.
    fn received(&self) -> Vec<String> {
        let mut buffer = [0; 4096];
        loop {
            match self.socket.recv(&mut buffer) {
                Ok(length) => self.received.borrow_mut().push(String::from_utf8(buffer[..length].to_vec()).unwrap()),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return self.received.borrow().clone(),
                Err(error) => panic!("{error}"),
            }
        }
    }

    /// Waits for the first message that contains `line`.
    async fn wait_for(&self, line: &str) -> String {
        let found = || self.received().into_iter().find(|message| message.lines().any(|it| it == line));
        eventually(&format!("{line} in {:?}", self.path), found).await
    }

    fn has_received(&self, line: &str) -> bool {
        self.received().iter().any(|message| message.lines().any(|it| it == line))
    }
}

/// A daemon process, killed on drop.
struct Service(Child);

impl Service {
    fn start(cluster: &LocalCluster, member: Member, manager: &Manager) -> Self {
        let mut command = quarry();
        command.arg(if matches!(member, Member::Meta(_)) { "meta" } else { "datanode" });
        command.arg("--config").arg(cluster.member_dir(member).join("config.toml"));
        command.env(PARENT_VARIABLE, std::process::id().to_string());
        command.env("NOTIFY_SOCKET", &manager.path).env("WATCHDOG_USEC", "400000").env_remove("WATCHDOG_PID");
        let log = File::options().create(true).append(true).open(cluster.log_file(member)).unwrap();
        Self(command.stdout(Stdio::null()).stderr(log).spawn().unwrap())
    }

    async fn stop_cleanly(&mut self) {
        let pid = rustix::process::Pid::from_raw(i32::try_from(self.0.id()).unwrap()).unwrap();
        rustix::process::kill_process(pid, rustix::process::Signal::TERM).unwrap();
        let status = eventually("the service to end", || self.0.try_wait().unwrap()).await;
        assert!(status.success(), "{status}");
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        let _: io::Result<()> = self.0.kill();
        let _ = self.0.wait();
    }
}

#[tokio::test]
async fn daemons_notify_readiness_and_shutdown() {
    let dir = tempfile::tempdir().unwrap();
    let _panics = PanicCheck::new(dir.path());
    let spec = LocalSpec {
        metas: 1,
        data_nodes: 1,
        region_bytes: vec![16 << 20],
        ..LocalSpec::new(env!("CARGO_BIN_EXE_quarry").into())
    };
    let folder = dir.path().join("cluster");
    let cluster = LocalCluster::create(&folder, spec).unwrap();
    let (meta, data) = (cluster.metas()[0], cluster.data_nodes()[0]);
    let (of_meta, of_data) = (Manager::new(dir.path(), "meta.sock"), Manager::new(dir.path(), "data.sock"));
    let mut meta_service = Service::start(&cluster, meta, &of_meta);
    let mut data_service = Service::start(&cluster, data, &of_data);

    // A new meta node is ready before the bootstrap, but a data node is not.
    let blank = of_meta.wait_for("READY=1").await;
    assert!(blank.contains("STATUS=waits: ") && blank.contains("bootstrap"), "{blank}");
    of_data.wait_for("WATCHDOG=1").await;
    assert!(!of_data.has_received("READY=1"), "{:?}", of_data.received());

    let plan = BootstrapPlan::read(&folder.join("bootstrap.toml")).unwrap();
    admin::bootstrap(&plan, cluster.trust(), DEADLINE).await.unwrap();
    assert_eq!(of_data.wait_for("READY=1").await, "READY=1\nSTATUS=serves\n");
    let status = admin::node_status(cluster.trust(), &cluster.address(data), CALL_TIMEOUT).await.unwrap();
    assert_eq!(get(&status.admin_address, "/readyz", CALL_TIMEOUT).await.unwrap().status, 200);
    of_meta.wait_for("STATUS=serves").await;

    assert!(!of_data.has_received("STOPPING=1"));
    data_service.stop_cleanly().await;
    assert!(of_data.has_received("STOPPING=1"), "{:?}", of_data.received());
    meta_service.stop_cleanly().await;
    assert!(of_meta.has_received("STOPPING=1"), "{:?}", of_meta.received());

    // A restarted member is ready once its groups have leaders.
    let again = Manager::new(dir.path(), "again.sock");
    let _service = Service::start(&cluster, meta, &again);
    assert_eq!(again.wait_for("READY=1").await, "READY=1\nSTATUS=serves\n");
}
