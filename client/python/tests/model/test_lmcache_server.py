"""vLLM serves a real model through `lmcache server` and Quarry, with the commands of the guide.

The pinned vLLM is too new for LMCache, so run `tools/test-engine --serve lmcache==0.5.7.post1 vllm==0.33.0`.
"""

import json
import shlex
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.metadata import version
from pathlib import Path

import pytest

from quarry_store import LocalCluster
from server_process import running
from support import code_blocks, eventually
from vllm_server import ENVIRONMENT, FLAGS, Server, free_port
from weights import download

pytestmark = pytest.mark.timeout(3600)

GUIDE = "docs/use/engines/lmcache.md"
CHUNK_TOKENS = 256
CHUNKS = 2
PROMPT = " ".join(f"Crate {n} of stone weighs {n * 37 % 101} tons." for n in range(50)) + " Crate 7 of stone weighs"


@contextmanager
def lmcache_server(cluster: Path) -> Iterator[int]:
    """Yields the port for engines."""
    _, *arguments, text = shlex.split(code_blocks(GUIDE, "sh")[0])
    adapter = json.loads(text)
    adapter["adapter_params"].update(cluster=str(cluster), budget=60)
    port = free_port()
    command = [sys.executable, "-P", "-m", "lmcache.cli.main", *arguments, json.dumps(adapter), "--l1-size-gb", "0.25"]
    command += ["--port", str(port), "--http-port", str(free_port()), "--disable-metrics"]
    # By default, LMCache serves only engines whose GPU memory it can map.
    command += ["--supported-transfer-mode", "engine_driven"]
    with running(command, ENVIRONMENT, "Application startup complete"):
        yield port


@contextmanager
def serve(cluster: Path) -> Iterator[Server]:
    """Starts vLLM with an LMCache server of its own, so that two of them have only Quarry in common."""
    transfer = json.loads(shlex.split(code_blocks(GUIDE, "sh")[1])[-1])
    with lmcache_server(cluster) as lmcache_port:
        transfer["kv_connector_extra_config"]["lmcache.mp.port"] = lmcache_port
        port, launcher = free_port(), Path(__file__).with_name("lmcache_vllm_on_cpu.py")
        command = [sys.executable, str(launcher), "serve", str(download(offline=True)), "--port", str(port)]
        command += [*FLAGS.split(), "--kv-transfer-config", json.dumps(transfer)]
        with running(command, ENVIRONMENT, "Application startup complete") as log:
            yield Server(port, log)


def test_a_second_server_takes_the_prefix_from_quarry_and_gives_the_same_answer(own_cluster: LocalCluster) -> None:
    assert version("vllm").startswith("0.33."), __doc__
    with own_cluster.connect() as client, serve(own_cluster.file) as first:
        cold = first.ask(PROMPT)
        eventually(lambda: len(list(client.namespace("kv").list())) >= CHUNKS)
    with serve(own_cluster.file) as second:
        warm = second.ask(PROMPT)
    print(f"{warm.cached_tokens} of {warm.prompt_tokens} tokens from Quarry, distance {warm.distance(cold):.1e}")
    assert (cold.cached_tokens, warm.cached_tokens) == (0, CHUNKS * CHUNK_TOKENS)
    assert warm.text == cold.text
    assert warm.distance(cold) < 1e-3
