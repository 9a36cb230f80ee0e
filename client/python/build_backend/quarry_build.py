"""The wheel's build backend: maturin, with the commands `quarry` and `raft-admin` added.

The setting `profile` selects the Cargo profile, as in `pip wheel --config-settings profile=dev`.
"""

import json
import os
import shutil
import subprocess
from collections.abc import Callable, Mapping
from pathlib import Path

import maturin

_DATA = Path("wheel.data")
_COMMANDS = ("quarry", "raft-admin")


class UnsupportedOperation(Exception):
    """The name that PEP 517 gives to a refusal to build a source distribution."""


def build_wheel(
    wheel_directory: str, config_settings: Mapping[str, str] | None = None, metadata_directory: str | None = None
) -> str:
    return _build(maturin.build_wheel, wheel_directory, config_settings or {})


def build_editable(
    wheel_directory: str, config_settings: Mapping[str, str] | None = None, metadata_directory: str | None = None
) -> str:
    return _build(maturin.build_editable, wheel_directory, config_settings or {})


def build_sdist(sdist_directory: str, config_settings: Mapping[str, str] | None = None) -> str:
    raise UnsupportedOperation("quarry-store builds from the whole repository: build a wheel, or install from git")


def _build(hook: Callable[[str, Mapping[str, str]], str], directory: str, settings: Mapping[str, str]) -> str:
    # Right after `tools/setup` has installed Rust, the shell's PATH has none, or an older one.
    os.environ["PATH"] = f"{os.environ.get('CARGO_HOME', Path.home() / '.cargo')}/bin{os.pathsep}{os.environ['PATH']}"
    if not shutil.which("cargo"):
        raise SystemExit("building quarry-store needs Rust: run tools/setup in the repository")
    profile = settings.get("profile", "dist")
    commands = _build_commands(profile)
    (_DATA / "scripts").mkdir(parents=True, exist_ok=True)
    try:
        for command in commands:
            subprocess.run(["strip", "--strip-debug", "-o", _DATA / "scripts" / command.name, command], check=True)
        return hook(directory, {"maturin.build-args": f"--profile {profile}"})
    finally:
        shutil.rmtree(_DATA)


def _build_commands(profile: str) -> list[Path]:
    """Builds the commands and returns their paths. Selecting the binding too gives the features of maturin's build."""
    cargo = ["cargo", "build", "--locked", "--profile", profile, "--message-format", "json-render-diagnostics"]
    targets = ["--package=quarry-python", *(f"--{kind}={name}" for name in _COMMANDS for kind in ("package", "bin"))]
    build = subprocess.run([*cargo, *targets], stdout=subprocess.PIPE, check=False)
    if build.returncode:
        raise SystemExit("cargo failed; tools/setup in the repository installs what the build needs")
    return [Path(path) for line in build.stdout.splitlines() if (path := json.loads(line).get("executable"))]
