"""Starts a local cluster and two vLLM servers, and asks both the same question. `tools/demo --vllm` runs it."""

import signal
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import quarry_store
from vllm_server import CONNECTOR_GUIDE, Answer, Server, documented_transfer, serve
from weights import MODEL, download

PROMPT = " ".join(f"Crate {n} of stone weighs {n * 37 % 101} tons." for n in range(40)) + " Crate 7 of stone weighs"


@contextmanager
def start(name: str, model: Path, cluster: Path) -> Iterator[Server]:
    print(f"Starting the {name} server, which takes a minute or more.", file=sys.stderr)
    # A busy CPU can hold up a job for longer than the default budget.
    settings = {"kv_connector_extra_config": {"cluster": str(cluster), "budget": 20}}
    with serve(model, documented_transfer(cluster, CONNECTOR_GUIDE) | settings) as server:
        yield server


def ask(name: str, server: Server, transfer: object) -> Answer:
    began = time.monotonic()
    answer = server.ask(PROMPT, kv_transfer_params=transfer)
    print(
        f"{name} server: {answer.cached_tokens} of {answer.prompt_tokens} prompt tokens from Quarry, "
        f"answered {answer.text!r} in {time.monotonic() - began:.1f} s",
        flush=True,
    )
    return answer


def main() -> None:
    # By default, SIGTERM would end this process without stopping the servers.
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    model = download(offline=True)
    print(f"Starting a local cluster, and two vLLM servers with {MODEL} on the CPU.", flush=True)
    with quarry_store.up(data_nodes=1, memory="1GiB") as cluster:
        with cluster.connect() as client:
            client.create_namespace("kv", copies=1)
        with start("first", model, cluster.file) as first, start("second", model, cluster.file) as second:
            # The first reply precedes its stores, and tells the second server to wait for them.
            cold = ask("first", first, {"do_remote_decode": True})
            warm = ask("second", second, cold.transfer)
    if not warm.cached_tokens or warm.text != cold.text:
        raise SystemExit("The second server did not reuse the prompt, or gave another answer.")
    print(
        "The second server reused the first one's prompt and gave the same answer. "
        f"The log probabilities differ by at most {warm.distance(cold):.0e}."
    )


if __name__ == "__main__":
    main()
