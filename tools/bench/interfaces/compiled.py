"""Go and Rust. MinIO's client is the Go program in both cases, because a Python client would slow it down."""

import json
from functools import cache
from pathlib import Path

from figures.parts import read_rows
from harness.quarry import NAMESPACE

from .rig import Rig, run
from .timer import Cost

GO_MODULE = Path(__file__).resolve().with_name("go")


def go(rig: Rig) -> None:
    ours = _run_go(rig, "quarry", {"QUARRY_GATEWAY_SOCKET": rig.gateway_socket})
    for step, theirs in _time_minio(rig).items():
        rig.timer.record(f"go/{step}", ours[step], theirs)


def rust(rig: Rig) -> None:
    ours = _time_rust(rig.folder)
    for step, theirs in _time_minio(rig).items():
        rig.timer.record(f"rust/{step}", Cost(ours[f"object/calls/{step}"] / 1e6), theirs)


@cache
def _time_rust(folder: Path) -> dict[str, float]:
    """`quarry bench` starts a cluster of its own, and reports the median of its own rounds."""
    report = run("quarry", "bench", "object", "--filter=object/calls", f"--dir={folder}", "--output=json")
    return read_rows(report.decode())


def _time_minio(rig: Rig) -> dict[str, Cost]:
    names = ("AWS_ENDPOINT_URL", "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")
    return _run_go(rig, "s3", dict(zip(names, rig.minio.login, strict=True)))


def _run_go(rig: Rig, store: str, environment: dict[str, str]) -> dict[str, Cost]:
    program, name = rig.folder / "go-calls", rig.new_name()
    if not program.exists():
        run("go", "build", "-buildvcs=false", "-o", program, folder=GO_MODULE, environment={"GOPROXY": "off"})
    seconds = json.loads(run(program, store, NAMESPACE, name, environment=environment))
    rig.remove(name)
    return {step: Cost(it) for step, it in seconds.items()}
