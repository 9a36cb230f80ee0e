"""Runs the tests of this folder on a real, disposable Kubernetes. Other arguments, such as `-k drain`, go to pytest.

It needs root, cgroup v1, a Python with quarry_store and pytest, and the programs that docs/internals/testing.md names.
"""

import argparse
import os
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

import cluster
import images
import manual
import quarry_store
import sandbox
from commands import REPOSITORY, sh

# conda-forge's packages.
PROGRAMS = ["kubernetes-server=1.34", "kubernetes-client=1.34", "kubernetes-helm=4.2", "etcd", "coredns"]


def parse() -> tuple[argparse.Namespace, list[str]]:
    def folder(text: str) -> Path:
        return Path(text).resolve()

    target = folder(os.environ.get("CARGO_TARGET_DIR", f"{REPOSITORY}/target"))
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--by-hand", action="store_true", help="run no tests, and keep the cluster until interrupted")
    parser.add_argument("--binaries", type=folder, default=target / "debug", help="the folder of quarry and raft-admin")
    parser.add_argument("--released", type=folder, help="the same of release 0.5.0, without which its test is skipped")
    parser.add_argument("--libfabric", type=folder, help="the folder of Quarry's libfabric, which is otherwise built")
    parser.add_argument("--cache", type=folder, default=target / "kubernetes", help="keeps programs, images and logs")
    return parser.parse_known_args()


def on_the_host(options: argparse.Namespace) -> int:
    if os.geteuid() != 0 or "memory" not in sandbox.hierarchies():
        sys.exit("the Kubernetes of the tests needs root and cgroup v1")
    download(options)
    signal.signal(signal.SIGTERM, signal.default_int_handler)

    # The path must be short, because it holds sockets.
    with tempfile.TemporaryDirectory(prefix="quarry-kubernetes-", dir="/var/tmp") as name:
        folder = Path(name)
        replace_environment(options, folder)
        with sandbox.temporary_groups(folder.name) as groups:
            process = sandbox.spawn(groups, __file__, *sys.argv[1:])
            try:
                write_entrance(folder, process.pid)
                return process.wait()
            except KeyboardInterrupt:
                return 130
            finally:
                process.kill()
                process.wait()
                keep_logs(folder, options.cache / "logs")


def download(options: argparse.Namespace) -> None:
    """Gets all that needs the network."""
    options.cache.mkdir(parents=True, exist_ok=True)
    wanted, installed = " ".join(PROGRAMS), options.cache / "programs.txt"
    if not installed.exists() or installed.read_text() != wanted:
        sh(f"micromamba create --yes --prefix {options.cache}/programs --override-channels -c conda-forge {wanted}")
        installed.write_text(wanted)
    images.debian(options.cache)
    if not options.libfabric:
        sh(f"{REPOSITORY}/fabric/bundle/build {options.cache}/libfabric")


def replace_environment(options: argparse.Namespace, folder: Path) -> None:
    """Drops the caller's own clusters, proxies and credentials."""
    inherited = {name: os.environ[name] for name in ("CARGO_TARGET_DIR", "PYTHONPATH", "TERM") if name in os.environ}
    path = f"{options.binaries}:{options.cache}/programs/bin:{os.environ['PATH']}:/usr/sbin:/sbin"
    os.environ.clear()
    os.environ.update(
        inherited,
        PATH=path,
        HOME=f"{folder}/home",
        KUBECONFIG=f"{folder}/kubeconfig",
        TEST_CLUSTER=str(folder),
        TEST_RELEASED_BINARIES=str(options.released or ""),
        QUARRY_LIBFABRIC=str(options.libfabric or options.cache / "libfabric/lib/quarry"),
        AWS_EC2_METADATA_DISABLED="true",
        PYTEST_DISABLE_PLUGIN_AUTOLOAD="1",
    )
    Path.home().mkdir()


def write_entrance(folder: Path, pid: int) -> None:
    """Writes the script that runs a command, or a shell, inside the sandbox."""
    nsenter = f"nsenter --target {pid} --mount --net --pid=/proc/{pid}/ns/pid_for_children"
    variables = shlex.join(f"{name}={value}" for name, value in os.environ.items())
    script = folder / "enter"
    script.write_text(f'#!/bin/bash\nexec {nsenter} env -i --chdir {Path.home()} {variables} "${{@:-bash}}"\n')
    script.chmod(0o700)


def keep_logs(folder: Path, logs: Path) -> None:
    shutil.rmtree(logs, ignore_errors=True)
    logs.mkdir(exist_ok=True)
    for log in [*folder.glob("*.log"), *folder.glob("node-*/*.log")]:
        shutil.copy(log, logs / "-".join(log.relative_to(folder).parts))


def in_the_sandbox(options: argparse.Namespace, for_pytest: list[str]) -> int:
    sandbox.seal()
    folder = Path(os.environ["TEST_CLUSTER"])
    libfabric, package = Path(os.environ["QUARRY_LIBFABRIC"]), Path(quarry_store.__file__).parent
    print("building the images")
    archive = images.Contents(options.binaries, options.released, libfabric, package).archive(options.cache)
    print(f"starting Kubernetes; its logs will be kept in {options.cache}/logs")
    cluster.boot(folder, archive)

    if options.by_hand:
        manual.copy_deploy(Path.home())
        print(f"{cluster.MACHINES} machines have the images {images.QUARRY}, {images.NEXT} and {images.ENGINE}.")
        print("The last has a stand-in for vLLM, which needs no GPU.")
        print(f"For a shell with kubectl, helm, quarry and a copy of deploy/, run: {folder}/enter [COMMAND...]")
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        signal.pause()
    return subprocess.call([sys.executable, "-Bm", "pytest", *for_pytest], cwd=Path(__file__).parent)


if __name__ == "__main__":
    options, for_pytest = parse()
    sys.exit(in_the_sandbox(options, for_pytest) if sandbox.is_inside() else on_the_host(options))
