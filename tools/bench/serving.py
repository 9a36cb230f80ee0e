"""Many users on vLLM's own scheduler, with several stores. Run `serving.sh`.

conversations  Each turn goes to the other one of two servers, and adds 500 tokens.
document       One server has read a document of twice --tokens. All users ask the other one about it.

The stores are Quarry's connector, Quarry's tier ("quarry"), vLLM's file tier, and none.

"cached" is the share of the tokens that either server has computed before, in whole blocks. A wait ends with the first
token, and counts only for requests that could hit. The longest step is the scheduler's CPU time, of all requests.
"""

import argparse
import json
import logging
import os
import random
import shlex
import subprocess
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager, nullcontext
from itertools import product
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import NamedTuple

import quarry_store
from harness.command_line import output_file, write_figures
from quarry_store.blocks import BlockClient
from servers.vllm_model import BLOCK_BYTES, PROMPT_TOKENS_MAX, Log, Server
from support import code_blocks, frozen, nodes
from vllm_rig import BLOCK_TOKENS, write_model

TURNS = 3
MESSAGE_TOKENS = 500
QUESTION_TOKENS = 20
CONVERSATIONS_MIN = 4
VOCABULARY = list(range(1000, 30000))
DATA_NODES = 2
REGION_MIB_MIN = 64
STORES = ["connector", "quarry", "files", "none"]
_COMMAND = shlex.split(code_blocks("docs/use/engines/vllm-tier.md", "sh")[0])
RECIPE = json.loads(_COMMAND[-1])["kv_connector_extra_config"]


class Turn(NamedTuple):
    prompts: list[list[int]]
    known_tokens: int
    """How many tokens of each prompt an earlier turn has computed."""


class Result(NamedTuple):
    cached: float
    median_wait: float
    longest_wait: float
    longest_step: float


def conversations(draw: random.Random, users: int, tokens: int) -> Iterator[Turn]:
    prompts = [draw.choices(VOCABULARY, k=tokens) for _ in range(max(users, CONVERSATIONS_MIN))]
    yield Turn(prompts, 0)
    for _ in range(TURNS - 1):
        known_tokens = len(prompts[0])
        prompts = [it + draw.choices(VOCABULARY, k=MESSAGE_TOKENS) for it in prompts]
        yield Turn(prompts, known_tokens)


def document(draw: random.Random, users: int, tokens: int) -> Iterator[Turn]:
    text = draw.choices(VOCABULARY, k=2 * tokens)
    yield Turn([text], 0)
    yield Turn([text + draw.choices(VOCABULARY, k=QUESTION_TOKENS) for _ in range(users)], len(text))


WORKLOADS: dict[str, Callable[[random.Random, int, int], Iterator[Turn]]] = {
    "conversations": conversations,
    "document": document,
}


def measure(
    servers: list[Server], workload: str, users: int, tokens: int, fault: AbstractContextManager[None] | None = None
) -> Result:
    """`fault` holds after the first turn."""
    draw = random.Random(0)
    first, *later = WORKLOADS[workload](draw, users, tokens)
    cold, warm = Log(), Log()
    # A server in use has computed a prompt before, from which Quarry knows its speed.
    for server in servers:
        server.serve([draw.choices(VOCABULARY, k=tokens)], 1, cold)
    servers[0].serve(first.prompts, users, cold)

    with fault or nullcontext():
        for number, turn in enumerate(later, 1):
            servers[number % 2].serve(turn.prompts, users, warm)

    possible = sum(len(it.prompts) * (it.known_tokens - it.known_tokens % BLOCK_TOKENS) for it in later)
    longest_step = max(cold.longest_step, warm.longest_step)
    return Result(warm.cached_tokens / possible, median(warm.waits), max(warm.waits), longest_step)


@contextmanager
def limited_link(mbit: int) -> Iterator[None]:
    subprocess.run(f"tc qdisc add dev lo root tbf rate {mbit}mbit burst 128kb latency 50ms".split(), check=True)
    try:
        yield
    finally:
        subprocess.run(["tc", "qdisc", "delete", "dev", "lo", "root"], check=True)


def start_store(
    cleanup: ExitStack, store: str, used_bytes: int, in_use: float | None
) -> tuple[dict[str, object] | None, list[int]]:
    """Returns the settings and the data nodes. With `in_use`, `used_bytes` are that share of a full cache."""
    if store == "none":
        return None, []
    if store == "files":
        return {"type": "fs", "root_dir": cleanup.enter_context(TemporaryDirectory())}, []

    mib = (1 + (used_bytes >> 30)) << 10 if in_use is None else int(used_bytes / in_use / DATA_NODES) >> 20
    if mib < REGION_MIB_MIN:
        raise SystemExit("this workload is too small to fill a cluster: raise --block-kib, --tokens or --users")
    cluster = cleanup.enter_context(quarry_store.up(data_nodes=DATA_NODES, memory=f"{mib}MiB"))
    with cluster.connect() as client:
        client.create_namespace("kv", copies=1)
    if in_use is not None:
        fill(cluster.file, DATA_NODES * mib)
    settings = RECIPE["secondary_tiers"][0] if store == "quarry" else {}
    return {**settings, "cluster": str(cluster.file)}, nodes(cluster, "data")


def fill(cluster: Path, mib: int) -> None:
    block = random.randbytes(1 << 20)
    with BlockClient(cluster, budget=30) as client:
        for first in range(0, mib, 16):
            client.store([f"old {it}" for it in range(first, first + 16)], [block] * 16).wait()


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--workloads", nargs="+", choices=WORKLOADS, default=list(WORKLOADS))
    parser.add_argument("--stores", nargs="+", choices=STORES, default=STORES)
    parser.add_argument("--users", nargs="+", type=int, default=[1, 8, 32, 128])
    parser.add_argument("--tokens", type=int, default=16000, help="the length of a conversation's first prompt")
    parser.add_argument("--blocks-per-chunk", type=int, default=RECIPE.get("blocks_per_chunk", 1))
    parser.add_argument("--block-kib", type=int, default=BLOCK_BYTES >> 10, help="128 gives chunks of 1 MiB")
    parser.add_argument("--in-use", type=float, help="fills the cache first; the share that the workload needs")
    parser.add_argument("--extra-wait", type=float, help="Quarry's setting; 60 takes every hit, however slow")
    faults = parser.add_mutually_exclusive_group()
    faults.add_argument("--link-mbit", type=int, help="slows the cluster after the first turn; the GPU equals 61")
    faults.add_argument("--frozen-node", action="store_true", help="stops one of two data nodes after the first turn")
    parser.add_argument("--out", type=output_file, help="a JSON file to write too")
    args = parser.parse_args()

    if min(*args.users, args.blocks_per_chunk) < 1:
        parser.error("--users and --blocks-per-chunk must be at least 1")
    if not BLOCK_TOKENS <= args.tokens <= (tokens_max := (PROMPT_TOKENS_MAX - QUESTION_TOKENS) // 2):
        parser.error(f"--tokens must be from {BLOCK_TOKENS} to {tokens_max}")
    if args.block_kib < 4 or args.block_kib % 4:
        parser.error("--block-kib must be a multiple of 4")
    if args.in_use is not None and not 0 < args.in_use <= 1:
        parser.error("--in-use must be above 0, and at most 1")
    if args.link_mbit is not None and os.environ.get("QUARRY_OWN_NETWORK") is None:
        parser.error("--link-mbit limits the loopback device, so run it through serving.sh")
    return args


def main() -> None:
    args = parse_arguments()
    logging.getLogger("vllm").setLevel(logging.ERROR)
    print("workload       users  store      cached  median wait  longest wait  longest step", flush=True)
    figures: dict[str, float] = {}
    for workload, users, store in product(args.workloads, args.users, args.stores):
        with ExitStack() as cleanup:
            model = write_model(Path(cleanup.enter_context(TemporaryDirectory())))
            block_bytes = args.block_kib << 10
            *_, last = WORKLOADS[workload](random.Random(0), users, args.tokens)
            prompts = last.prompts if workload == "conversations" else last.prompts[:1]
            used_bytes = sum(map(len, prompts)) // BLOCK_TOKENS * block_bytes
            own, data_nodes = start_store(cleanup, store, used_bytes, args.in_use)
            if own and "cluster" in own:
                own["extra_wait"] = args.extra_wait
            settings = model, own, args.blocks_per_chunk, block_bytes
            servers = [cleanup.enter_context(closing(Server(*settings))) for _ in range(2)]
            fault = None if args.link_mbit is None else limited_link(args.link_mbit)
            fault = frozen(data_nodes[:1]) if args.frozen_node else fault
            result = measure(servers, workload, users, args.tokens, fault)
        times = f"{result.median_wait:11.2f} s{result.longest_wait:12.2f} s{result.longest_step:12.2f} s"
        print(f"{workload:<14}{users:6}  {store:<10}{result.cached:7.3f}{times}", flush=True)
        figures |= {f"serving/{store}/{workload}/{users}/{name}": value for name, value in result._asdict().items()}

    if args.out:
        write_figures(args.out, figures)


if __name__ == "__main__":
    main()
