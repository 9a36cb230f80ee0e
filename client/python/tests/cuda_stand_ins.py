"""Lets PyPI's torch run on the CPU without its 3 GB of CUDA packages.

Torch links against CUDA libraries. For each missing one, this script builds a library whose functions all return an
error, and puts it beside torch's own. Torch then reports that CUDA is unavailable. Run it only in a test environment.
"""

import re
import subprocess
import sysconfig
from collections import defaultdict
from pathlib import Path
from tempfile import TemporaryDirectory

CUDA_ERROR_UNKNOWN = 999
LIBRARIES = Path(sysconfig.get_path("platlib")) / "torch/lib"


def output(*command: str | Path) -> str:
    return subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=True).stdout


def build(library: str, symbols_by_version: dict[str, set[str]], unversioned: set[str]) -> None:
    symbols = unversioned.union(*symbols_by_version.values())
    versions = (
        f"{version} {{ {''.join(f'{it};' for it in names)} }};" for version, names in symbols_by_version.items()
    )
    with TemporaryDirectory() as folder:
        source, script = Path(folder, "stand_in.c"), Path(folder, "versions")
        source.write_text("".join(f"long {symbol}(void) {{ return {CUDA_ERROR_UNKNOWN}; }}\n" for symbol in symbols))
        script.write_text("\n".join(versions) or "{ global: *; };")
        output(
            "cc",
            "-shared",
            "-fPIC",
            f"-Wl,-soname,{library},--version-script,{script}",
            "-o",
            LIBRARIES / library,
            source,
        )


def main() -> None:
    report = output("ldd", "-r", LIBRARIES / "libtorch_python.so", LIBRARIES / "libtorch_global_deps.so")
    undefined: dict[str, set[str]] = defaultdict(set)
    for symbol, version in re.findall(r"undefined symbol: (?!_?Py)(\w+)(?:, version (\S+))?", report):
        undefined[version].add(symbol)
    unversioned = undefined.pop("", set())
    # The report does not say which library should define a symbol, so each stand-in defines them all.
    for library in set(re.findall(r"(\S+) => not found", report)):
        build(library, undefined, unversioned)


if __name__ == "__main__":
    main()
