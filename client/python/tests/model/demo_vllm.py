"""Starts a local cluster and two vLLM servers, and asks both the same question. `tools/demo --vllm` runs it."""

import time

import quarry_store
from vllm_server import Answer, Server, documented_transfer, serve
from weights import MODEL, download

PROMPT = " ".join(f"Crate {n} of stone weighs {n * 37 % 101} tons." for n in range(40)) + " Crate 7 of stone weighs"


def ask(name: str, server: Server) -> Answer:
    began = time.monotonic()
    answer = server.ask(PROMPT)
    print(
        f"{name} server: {answer.cached_tokens} of {answer.prompt_tokens} prompt tokens from Quarry, "
        f"answered {answer.text!r} in {time.monotonic() - began:.1f} s"
    )
    return answer


def main() -> None:
    model = download(offline=True)
    print(f"Starting a local cluster, and two vLLM servers with {MODEL} on the CPU.", flush=True)
    with quarry_store.up(data_nodes=1, memory="1GiB") as cluster:
        with cluster.connect() as client:
            client.create_namespace("kv", copies=1)
        transfer = documented_transfer(cluster.file)
        with serve(model, transfer) as first, serve(model, transfer) as second:
            cold = ask("first", first)
            # This waits until the prompt is stored.
            first.reset()
            warm = ask("second", second)
    if not warm.cached_tokens or warm.text != cold.text:
        raise SystemExit("The second server did not reuse the prompt, or gave another answer.")
    print(
        "The second server reused the first one's prompt and gave the same answer. "
        f"The log probabilities differ by at most {warm.distance(cold):.0e}."
    )


if __name__ == "__main__":
    main()
