"""Real vLLM servers with each store. They start side by side, and are measured one at a time."""

import json
import statistics
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import NamedTuple

from harness import mooncake
from harness.command_line import print_row
from harness.waits import attempts
from host_memory import family_bytes
from support import MIB
from vllm_on_device import CHUNK_TOKENS, CONNECTOR, DeviceServer

from .report import Report, compare, mebibytes, milliseconds, note, note_rounds
from .setup import Setup, Size

# By the name of the server.
RIVALS = {
    "native": ("vLLM's cache in host memory", "at most 1.2"),
    "mooncake": ("Mooncake in the engine's own memory", "at most 0.5"),
}
HIT_ROUNDS, COLD_ROUNDS = 5, 3
# A prompt ends less than a block after its hit, so that all stores have the same hit.
TAIL_TOKENS = 8
WARM_UPS_MAX = 3
# The stores have ended if no byte has arrived for this long.
STALL_SECONDS = 1.5


class Hit(NamedTuple):
    seconds: float
    tokens: int
    """The fewest cached tokens of any round."""


def measure(setup: Setup, report: Report, cleanup: ExitStack) -> None:
    servers = {}
    for name, server in _start(setup, report, cleanup).items():
        with report.part(f"the start of {name}"):
            server.wait_until_ready()
            servers[name] = server
    note(f"these servers are ready: {', '.join(servers)}")

    if "hits" in setup.parts:
        for tokens in setup.size.hit_tokens:
            _compare_hits(setup.size, report, servers, tokens)
    if {"quarry", "none"} <= servers.keys():
        if "cold" in setup.parts:
            with report.part("cold"):
                _compare_cold(setup.size, servers["quarry"], servers["none"])
        _compare_memory(servers["quarry"], servers["none"])


def _start(setup: Setup, report: Report, cleanup: ExitStack) -> dict[str, DeviceServer]:
    size = setup.size
    hit_bytes = sum(size.hit_tokens) * size.model.kv_bytes_per_token
    cold_bytes = (COLD_ROUNDS * size.cold_prompts + 1) * size.cold_tokens * size.model.kv_bytes_per_token
    # No store evicts anything.
    stored_bytes = hit_bytes * ("hits" in setup.parts) + cold_bytes * ("cold" in setup.parts)
    rival_bytes = max(2 * hit_bytes // MIB, 64) * MIB

    servers = {"none": setup.start_server(cleanup, "none")}
    if "hits" in setup.parts:
        native = _transfer("OffloadingConnector", cpu_bytes_to_use=rival_bytes)
        servers["native"] = setup.start_server(cleanup, "native", *native)
        if mooncake.has_mooncake():
            with report.part("the start of Mooncake"):
                servers["mooncake"] = _start_with_mooncake(setup, cleanup, rival_bytes)
        else:
            note("Mooncake is not installed, so its rows are left out")
    with report.part("the start of Quarry"):
        setup.start_cluster(cleanup, "kv", 1.3 * stored_bytes).create_namespace("kv", copies=1)
        servers["quarry"] = setup.start_server(cleanup, "quarry", *CONNECTOR)
    return servers


def _start_with_mooncake(setup: Setup, cleanup: ExitStack, memory_bytes: int) -> DeviceServer:
    """This is its fastest mode on one host: the engine lends the memory itself, and copies without a network."""
    config = {
        "mode": "embedded",
        "metadata_server": "P2PHANDSHAKE",
        "master_server_address": mooncake.start_for_own_segment(cleanup),
        "protocol": "tcp",
        "global_segment_size": memory_bytes,
        "local_buffer_size": memory_bytes // 8,
    }
    (file := setup.temporary / "mooncake.json").write_text(json.dumps(config))
    environment = {"MOONCAKE_CONFIG_PATH": str(file)}
    return setup.start_server(cleanup, "mooncake", *_transfer("MooncakeStoreConnector"), environment=environment)


def _transfer(connector: str, **settings: object) -> list[str]:
    config = {"kv_connector": connector, "kv_role": "kv_both", "kv_connector_extra_config": settings}
    return ["--kv-transfer-config", json.dumps(config)]


def _compare_hits(size: Size, report: Report, servers: dict[str, DeviceServer], tokens: int) -> None:
    prompt = size.model.prompt(tokens, tokens + TAIL_TOKENS)
    hits = {}
    for name, server in servers.items():
        with report.part(f"a hit of {tokens} tokens with {name}"):
            if name == "quarry":
                before = server.stored_bytes()
                server.ask(prompt, max_tokens=1)
                _wait_for_stores(server, before + tokens * size.model.kv_bytes_per_token)
            else:
                server.ask(prompt, max_tokens=1)
            hits[name] = _time_hit(server, prompt, has_store=name != "none")
    if "quarry" not in hits:
        return

    own, figure = hits["quarry"], f"first token of a hit of {tokens:,} tokens"
    if own.tokens < tokens:
        figure += f" (**only {own.tokens:,} were loaded**)"
    for name, (label, aim) in RIVALS.items():
        if name in hits:
            label += f" (**only {hits[name].tokens:,} were loaded**)" if hits[name].tokens < tokens else ""
            is_aimed_at = tokens == max(size.hit_tokens)
            compare(figure, milliseconds, own.seconds, label, hits[name].seconds, aim if is_aimed_at else "")
    if "none" in hits:
        compare(figure, milliseconds, own.seconds, "computing it", hits["none"].seconds)


def _time_hit(server: DeviceServer, prompt: list[int], *, has_store: bool) -> Hit:
    """The server has computed the prompt once. Each round first empties the cache on its device."""

    def ask() -> Hit:
        server.empty_device_cache()
        began = time.perf_counter()
        answer = server.ask(prompt, max_tokens=1)
        return Hit(time.perf_counter() - began, answer.cached_tokens)

    # The first hit touches memory and compiles kernels. It may also come before the last store has ended.
    warm_ups: list[Hit] = []
    while (
        has_store
        and len(warm_ups) < WARM_UPS_MAX
        and not any(it.tokens >= len(prompt) - TAIL_TOKENS for it in warm_ups)
    ):
        warm_ups.append(ask())
    rounds = [ask() for _ in range(HIT_ROUNDS if has_store else 1)]

    every = warm_ups + rounds
    subject = f"{server.name}, {len(prompt)} tokens, with {len(warm_ups)} to warm up"
    note_rounds(subject, [it.seconds for it in every], f"; cached {sorted({it.tokens for it in every})}")
    return Hit(statistics.median(it.seconds for it in rounds), min(it.tokens for it in rounds))


def _compare_cold(size: Size, quarry: DeviceServer, plain: DeviceServer) -> None:
    prompt_bytes = size.cold_tokens // CHUNK_TOKENS * CHUNK_TOKENS * size.model.kv_bytes_per_token
    first_bytes, due_bytes = quarry.stored_bytes(), 0
    seconds: dict[DeviceServer, list[float]] = {plain: [], quarry: []}
    # The first round warms up.
    for number, count in enumerate([1] + [size.cold_prompts] * COLD_ROUNDS):
        prompts = [size.model.prompt(("cold", number, it), size.cold_tokens) for it in range(count)]
        for server, rounds in seconds.items():
            rounds.append(_time_together(server, prompts))
        due_bytes += count * prompt_bytes
        _wait_for_stores(quarry, first_bytes + due_bytes)

    for server, rounds in seconds.items():
        note_rounds(f"{server.name}, cold prompts", rounds[1:])
    own, other = (statistics.median(seconds[it][1:]) for it in (quarry, plain))
    figure = f"{size.cold_prompts} cold prompts of {size.cold_tokens:,} tokens at once"
    compare(figure, milliseconds, own, "no store", other, "at most 1.03")
    chunk_bytes = CHUNK_TOKENS * size.model.kv_bytes_per_token
    due, lacking = due_bytes // chunk_bytes, (first_bytes + due_bytes - quarry.stored_bytes()) // chunk_bytes
    print_row(
        "their chunks that were dropped or failed", f"{lacking:,}", f"{due:,} computed", f"{lacking / due:.2f}", "0"
    )
    note(f"{quarry.name} counts {quarry.counted('dropped_values'):.0f} dropped values")


def _time_together(server: DeviceServer, prompts: list[list[int]]) -> float:
    with ThreadPoolExecutor(len(prompts)) as threads:
        began = time.perf_counter()
        list(threads.map(lambda it: server.ask(it, max_tokens=1), prompts))
        return time.perf_counter() - began


def _wait_for_stores(server: DeviceServer, due_bytes: int) -> None:
    """Dropped chunks never arrive, so a stall also ends the wait."""
    stored, stored_at = 0, time.monotonic()
    for _ in attempts(server.timeout, pause=0.05):
        if (found := server.stored_bytes()) > stored:
            stored, stored_at = found, time.monotonic()
        if stored >= due_bytes or time.monotonic() - stored_at > STALL_SECONDS:
            return


def _compare_memory(quarry: DeviceServer, plain: DeviceServer) -> None:
    moved = quarry.counted("client_fabric_read_bytes") + quarry.counted("client_fabric_written_bytes")
    local, unused = quarry.counted("client_local_path_bytes"), quarry.counted("blocks_unused_hits")
    note(f"{quarry.name}: {mebibytes(local)} of {mebibytes(moved)} took the local path; {unused:.0f} unused hits")
    # The connector never shrinks its memory, so this is also its peak.
    own = family_bytes(quarry.process.pid) - family_bytes(plain.process.pid)
    pool_mib = int(quarry.wait_for_start(r"through a pool of (\d+) MiB")[1])
    compare("host memory of the connector", mebibytes, own, "its pool", pool_mib * MIB, "at most 1.05")
