"""Two SGLang servers answer the same conversations with Quarry, with Mooncake and without a store. Run `engines.sh`.

The turns of a conversation alternate between the two servers, so each lacks the previous turn unless a store has it.
The model runs on the CPU. Needs 18 GiB of free memory, of which SGLang leaves 10 unused, so the stores run one after
another. A first turn is the same work with all of them, and shows whether the machine's speed has changed meanwhile.
"""

import argparse
import json
import random
import shlex
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import NamedTuple

import numpy as np

from calls.contenders import POOL_BYTES, Mooncake
from harness.command_line import output_file, print_row
from harness.mooncake import start_mooncake
from harness.network import LOOPBACK
from harness.quarry import NAMESPACE, start_touched_cache
from prefix import touch_memory
from servers.sglang_server import Reply, Server
from support import code_blocks

TURNS = 4
# SGLang ignores hits below 256 tokens.
MESSAGE_TOKENS = 320
REPLY_TOKENS = 8
VOCABULARY = range(1000, 40000)
# A conversation stores 60 MiB.
CONVERSATIONS_PER_GIB = 10
# Lets a server finish its stores before the next request.
PAUSE_SECONDS = 0.3
# Without a ratio, SGLang sizes its host pool by the free memory.
CACHE_FLAGS = "--enable-hierarchical-cache --hicache-ratio 2 --page-size 64 --hicache-mem-layout page_first"


def quarry(cleanup: ExitStack, memory_gib: int) -> list[str]:
    config = json.loads(shlex.split(code_blocks("docs/use/engines/sglang.md", "sh")[0])[-1])
    config["quarry"].update(cluster=str(start_touched_cache(cleanup, memory_gib)), namespace=NAMESPACE)
    return backend_flags("dynamic", config)


def mooncake(cleanup: ExitStack, memory_gib: int) -> list[str]:
    """As with Quarry, another process holds the memory, and has touched it before."""
    master = start_mooncake(cleanup, memory_gib << 30)
    pools = np.ones(POOL_BYTES, "u1"), np.zeros(POOL_BYTES, "u1")
    client = Mooncake(master, *pools)
    touch_memory(client, pools[0], memory_gib)
    client.store.close()
    return mooncake_flags(master, lent_bytes=0)


def mooncake_in_servers(cleanup: ExitStack, memory_gib: int) -> list[str]:
    """Each server lends half of the memory, so some of its transfers stay inside its process."""
    return mooncake_flags(start_mooncake(cleanup, 0), lent_bytes=memory_gib << 29)


def mooncake_flags(master: str, lent_bytes: int) -> list[str]:
    config = {
        "master_server_address": master,
        "local_hostname": LOOPBACK,
        "metadata_server": "P2PHANDSHAKE",
        "protocol": "tcp",
        "global_segment_size": lent_bytes,
    }
    return backend_flags("mooncake", config)


def backend_flags(name: str, config: object) -> list[str]:
    return ["--hicache-storage-backend", name, "--hicache-storage-backend-extra-config", json.dumps(config)]


# Each starts a store, and returns SGLang's flags for it.
STORES: dict[str, Callable[[ExitStack, int], list[str]]] = {
    "quarry": quarry,
    "mooncake": mooncake,
    "mooncake-in-servers": mooncake_in_servers,
    "none": lambda *_: [],
}


class Result(NamedTuple):
    figures: dict[tuple[str, str], float]
    """By their unit and label."""
    replies: list[list[int]]


def measure(store: str, conversations: int) -> Result:
    # No store has to evict.
    memory_gib = 1 + conversations // CONVERSATIONS_PER_GIB
    with ExitStack() as cleanup:
        flags = CACHE_FLAGS.split() + STORES[store](cleanup, memory_gib)
        calls = Path(cleanup.enter_context(TemporaryDirectory()), "calls")
        calls.touch()
        servers = [Server(cleanup, flags, calls) for _ in range(2)]
        for server in servers:
            server.wait_until_ready()
        # A warm-up: after three turns, both servers have computed, stored and loaded.
        converse(servers, 0, turns=3)
        calls.write_text("")
        replies = [reply for number in range(conversations) for reply in converse(servers, 1 + number, TURNS)]
        return summarize(replies, calls.read_text())


def converse(servers: list[Server], number: int, turns: int) -> list[Reply]:
    """Holds one conversation. Its messages are random tokens, with `number` as the seed."""
    words = random.Random(number)
    prompt: list[int] = []
    replies = []
    for turn in range(turns):
        prompt += words.choices(VOCABULARY, k=MESSAGE_TOKENS)
        replies.append(servers[(number + turn) % 2].ask(prompt, REPLY_TOKENS))
        prompt += replies[-1].tokens
        time.sleep(PAUSE_SECONDS)
    return replies


def summarize(replies: list[Reply], calls: str) -> Result:
    millis = {"lookup": 0.0, "load": 0.0, "store": 0.0}
    for kind, seconds in map(str.split, calls.splitlines()):
        millis[kind] += 1000 * float(seconds)
    waits = [1000 * reply.first_token_seconds for reply in replies]
    later = [wait for number, wait in enumerate(waits) if number % TURNS]
    figures = {
        ("tokens", "taken from the store"): sum(reply.loaded_tokens for reply in replies),
        ("tokens", "of prompts computed"): sum(reply.computed_tokens for reply in replies),
        **{("ms", f"in {kind}s"): value for kind, value in millis.items()},
        ("ms", "in all of the store's calls"): sum(millis.values()),
        ("ms", "to the first token of a first turn, median"): median(waits[::TURNS]),
        ("ms", "to the first token of a later turn, median"): median(later),
    }
    return Result(figures, [reply.tokens for reply in replies])


def report(results: dict[str, Result]) -> list[dict[str, object]]:
    """Prints a table, and returns its cells as rows like those of `quarry bench`."""
    rows: list[dict[str, object]] = []
    first = next(iter(results.values()))
    print_row(f"{len(first.replies) // TURNS} conversations of {TURNS} turns", *results)
    print_row("---", *["---:"] * len(results))
    for unit, label in first.figures:
        values = {name: result.figures[unit, label] for name, result in results.items()}
        print_row(f"{unit} {label}", *(f"{value:,.0f}" for value in values.values()))
        rows += [{"case": f"sglang/{name}/{label}", "value": value, "unit": unit} for name, value in values.items()]
    agreed = sum(all(it.replies[at] == reply for it in results.values()) for at, reply in enumerate(first.replies))
    print(f"\nAll gave the same reply in {agreed} of {len(first.replies)} turns.")
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--conversations", type=int, default=4)
    parser.add_argument("--stores", nargs="+", choices=STORES, default=list(STORES))
    parser.add_argument("--out", type=output_file, help="a JSON file to write too")
    arguments = parser.parse_args()
    if arguments.conversations < 1:
        parser.error("--conversations must be at least 1")
    rows = report({store: measure(store, arguments.conversations) for store in arguments.stores})
    if arguments.out:
        arguments.out.write_text(json.dumps({"rows": rows}, indent=1))


if __name__ == "__main__":
    main()
