"""The docs' examples and the type stubs."""

import json
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

import quarry_store
from quarry_store import LocalCluster
from quarry_store._cluster.local import find_command
from support import ROOT, code_blocks, run_python


def test_the_readme_prints_a_stored_value() -> None:
    assert run_python(code_blocks("README.md", "python")[0]) == "b'hello'\n"


def test_the_readme_saves_and_resumes_a_model(own_cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("QUARRY_CLUSTER", str(own_cluster.file))
    subprocess.run([find_command(), "namespace", "create", "trials", "--class", "objects"], check=True)
    script = code_blocks("README.md", "python")[1] + "print(model.weight.tolist())"
    start, weights = run_python(f"import torch; torch.manual_seed(1)\n{script}").splitlines()
    assert start == "starting at step 0"
    assert run_python(f"import torch; torch.manual_seed(2)\n{script}") == f"starting at step 100\n{weights}\n"


def test_the_readme_connects_vllm_as_the_guide_does() -> None:
    def command(page: str) -> tuple[list[str], object]:
        [block] = [it for it in code_blocks(page, "sh") if "QuarryConnector" in it]
        *words, config = shlex.split(block[block.index("vllm serve") :])
        return words, json.loads(config)

    assert command("README.md") == command("docs/use/engines/vllm.md")


def test_the_command_is_found_in_a_target_folder_of_pip(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    command = tmp_path / "bin" / "quarry"
    command.parent.mkdir()
    command.touch(mode=0o755)
    monkeypatch.setattr("quarry_store._cluster.local.__file__", str(tmp_path / "quarry_store/_cluster/local.py"))
    assert find_command() == str(command)


def test_the_package_has_the_version_of_its_command() -> None:
    assert subprocess.check_output([find_command(), "--version"], text=True).split()[1] == quarry_store.__version__


@pytest.mark.parametrize(
    "page",
    [
        "docs/start/tutorial.md",
        "docs/use/objects.md",
        "docs/use/python.md",
        "docs/use/tuning.md",
        "docs/use/values.md",
    ],
)
def test_the_examples_of_a_page_run_in_order(
    page: str, own_cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("QUARRY_CLUSTER", str(own_cluster.file))
    assert run_python("\n".join([*code_blocks(page, "python"), "print('end')"])) == "end\n"


def test_two_processes_share_blocks_as_the_manual_says(
    own_cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("QUARRY_CLUSTER", str(own_cluster.file))
    prefill, decode, adapter = code_blocks("docs/use/engines/custom.md", "python")
    assert run_python(prefill) == "stored [True, True, True]\n"
    assert run_python(decode) == "found [True, True, True, False] loaded [0, 1, 2]\n"
    assert run_python(adapter) == ""


def test_no_two_pages_create_the_same_namespace_on_the_cluster_of_the_tutorial() -> None:
    creation = r'(?:namespace create |s3 mb s3://|(?:create_namespace|create_objects|Spec::\w+)\(")([\w-]+)'
    creators: dict[str, Path] = {}
    for page in [ROOT / "README.md", ROOT / "docs/start/tutorial.md", *ROOT.glob("docs/use/*.md")]:
        shared = [part for part in page.read_text().split("```") if "quarry_store.up(" not in part]
        # All examples of that guide use the cluster that its first one starts.
        if page.name != "python.md":
            for name in re.findall(creation, "".join(shared)):
                assert creators.setdefault(name, page) == page, name
    assert {"kv", "records", "runs"} <= creators.keys()


def test_the_manual_names_every_error() -> None:
    manual = (ROOT / "docs/reference/python.md").read_text()
    assert [name for name in quarry_store.__all__ if name.endswith("Error") and f"`{name}`" not in manual] == []


def test_the_package_imports_no_other_library() -> None:
    assert run_python("import quarry_store.blocks, sys; print({'numpy', 'torch'} & set(sys.modules))") == "set()\n"


def test_the_stubs_match_the_native_module(tmp_path: Path) -> None:
    # The buffer protocol has a method only from Python 3.12 on.
    (tmp_path / "allowed").write_text(r".*\.__buffer__")
    stubtest = [sys.executable, "-m", "mypy.stubtest", "--allowlist=allowed", "--ignore-unused-allowlist"]
    assert subprocess.run([*stubtest, "quarry_store._native"], cwd=tmp_path, check=False).returncode == 0
