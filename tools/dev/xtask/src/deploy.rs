//! `cargo xtask deploy`: tests the files in deploy/, and reports the parts skipped for lack of a tool.
//!
//! The task renders the Kubernetes manifests with kubectl and validates them against the API schemas; tests/kubernetes
//! runs them. The task runs the systemd units in a container (`deploy/systemd/rehearse*`) and the compose file under
//! podman (`deploy/compose/rehearse`). Tests of the `quarry` crate check the alert rules and the dashboard.

use crate::{
    execute::{ExecuteError, execute},
    prepare,
};
use clap::Args;
use std::{
    fs, io,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

#[derive(Args, Debug)]
pub(crate) struct DeployArgs {
    /// Cache folder for the PyPI tools and the base image.
    #[arg(long, value_name = "DIR", default_value = "/var/tmp/quarry-deploy")]
    dir: PathBuf,
    /// Folder with the two binaries; by default they are built.
    #[arg(long, value_name = "DIR")]
    binaries: Option<PathBuf>,
    /// Test only the Kubernetes manifests.
    #[arg(long)]
    manifests: bool,
}

/// The PyPI packages that validate manifests and run compose files.
const PACKAGES: [&str; 2] = ["kubernetes-validate==1.37.0", "podman-compose==1.6.0"];
/// The name of each rendered file, and its folder in deploy/kubernetes.
const OVERLAYS: [(&str, &str); 6] = [
    ("example", "overlays/example"),
    ("rdma", "overlays/rdma"),
    ("encrypted", "overlays/encrypted"),
    ("disk-tier", "overlays/disk-tier"),
    ("gateway", "gateway"),
    ("admin", "admin"),
];

/// Why the task failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DeployError {
    #[error(transparent)]
    Execute(#[from] ExecuteError),
    #[error("{}: {source}", path.display())]
    Io { path: PathBuf, source: io::Error },
}

pub(crate) fn run(root: &Path, args: &DeployArgs) -> Result<String, DeployError> {
    let io = |path: &Path| {
        let path = path.to_owned();
        move |source| DeployError::Io { path, source }
    };
    fs::create_dir_all(&args.dir).map_err(io(&args.dir))?;
    let tools = args.dir.join("venv");
    let ready = tools.join("ready");
    let wanted = format!("{PACKAGES:?}\n");
    if !fs::read_to_string(&ready).is_ok_and(|installed| installed == wanted) {
        execute("python3 -m venv", Command::new("python3").args(["-m", "venv", "--clear"]).arg(&tools))?;
        let mut pip = Command::new(tools.join("bin/python"));
        execute("pip install", pip.args(["-m", "pip", "install", "--quiet"]).args(PACKAGES))?;
        fs::write(&ready, wanted).map_err(io(&ready))?;
    }
    let binaries = match &args.binaries {
        Some(binaries) => binaries.clone(),
        None => prepare::dist(root, &["quarry", "raft-admin"])?,
    };
    let mut skipped = Vec::new();
    if is_installed("kubectl") {
        manifests(root, &args.dir, &tools, &binaries)?;
    } else {
        skipped.push("kubectl");
    }
    if is_installed("helm") {
        chart(root, &args.dir, &tools)?;
    } else {
        skipped.push("helm");
    }
    if args.manifests {
        return Ok(summary(&skipped));
    }
    if is_installed("podman") && is_installed("mmdebstrap") {
        let archive = args.dir.join("base.tar");
        if !archive.exists() {
            let temporary = args.dir.join("base.new.tar");
            let mut make = Command::new("mmdebstrap");
            let packages = "--include=ca-certificates,ibverbs-providers,librdmacm1,libfabric1,systemd,systemd-sysv";
            make.args(["--variant=minbase", packages, "bookworm"]).arg(&temporary);
            execute("mmdebstrap", &mut make)?;
            fs::rename(&temporary, &archive).map_err(io(&archive))?;
        }
        for rehearsal in ["deploy/systemd/rehearse", "deploy/systemd/rehearse-manual", "deploy/compose/rehearse"] {
            let mut rehearse = Command::new(root.join(rehearsal));
            rehearse.env("COMPOSE", tools.join("bin/podman-compose"));
            execute(rehearsal, rehearse.env("BASE_ARCHIVE", &archive).env("BINARIES", &binaries))?;
        }
    } else {
        skipped.push("podman and mmdebstrap");
    }
    Ok(summary(&skipped))
}

fn summary(skipped: &[&str]) -> String {
    let skipped: Vec<String> = skipped.iter().map(|it| format!("; skipped the checks that need {it}")).collect();
    format!("the checks of deploy/ passed{}", skipped.concat())
}

fn is_installed(tool: &str) -> bool {
    let found = Command::new(tool).arg("--help").stdout(Stdio::null()).stderr(Stdio::null()).status();
    !found.is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
}

/// Generates the example cluster in a copy of deploy/, and renders and validates the overlays.
fn manifests(root: &Path, dir: &Path, tools: &Path, binaries: &Path) -> Result<(), DeployError> {
    let work = dir.join("manifests");
    if work.exists() {
        fs::remove_dir_all(&work).map_err(|source| DeployError::Io { path: work.clone(), source })?;
    }
    execute("cp", Command::new("cp").arg("-r").arg(root.join("deploy")).arg(&work))?;
    let overlays = work.join("kubernetes/overlays");
    let mut init = Command::new(overlays.join("example/init"));
    execute("deploy/kubernetes/overlays/example/init", init.env("QUARRY", binaries.join("quarry")))?;
    for (overlay, folder) in OVERLAYS {
        let mut kubectl = Command::new("kubectl");
        kubectl.arg("kustomize").arg(work.join("kubernetes").join(folder));
        validate("kubectl kustomize", &mut kubectl, &work.join(format!("{overlay}.yaml")), tools)?;
    }
    Ok(())
}

/// Validates the chart with all its options, except the monitor, whose schema is not part of Kubernetes.
fn chart(root: &Path, dir: &Path, tools: &Path) -> Result<(), DeployError> {
    let mut helm = Command::new("helm");
    helm.current_dir(root.join("deploy/helm"));
    helm.args(["template", "./quarry", "--values", "all-options.yaml", "--set", "podMonitor.enabled=false"]);
    validate("helm template", &mut helm, &dir.join("chart.yaml"), tools)
}

/// Writes the manifests that `render` prints to `path`, and checks them against the API schemas.
fn validate(name: &str, render: &mut Command, path: &Path, tools: &Path) -> Result<(), DeployError> {
    let file = fs::File::create(path).map_err(|source| DeployError::Io { path: path.to_owned(), source })?;
    execute(name, render.stdout(file))?;
    let mut validator = Command::new(tools.join("bin/kubernetes-validate"));
    execute("kubernetes-validate", validator.args(["--strict", "--quiet"]).arg(path))?;
    Ok(())
}
