"""Times NIXL's one-sided writes and reads between two processes on loopback."""

import json
import os
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from time import monotonic
from typing import Any

import peer
from processes import TIMEOUT, Process


def open_agent(name: str, *pools: Any) -> Any:
    from nixl_cu12._api import nixl_agent, nixl_agent_config

    agent = nixl_agent(name, nixl_agent_config(enable_prog_thread=True, backends=["UCX"]))
    agent.register_memory([(pool.ctypes.data, pool.nbytes, 0, "") for pool in pools], "DRAM")
    return agent


def serve() -> None:
    """Answers each input line with the address of its memory, followed by the bytes of the agent's metadata."""
    results = os.fdopen(os.dup(1), "w", buffering=1)
    os.dup2(2, 1)
    memory = peer.pools()[1]
    agent = open_agent("holder", memory)
    for _ in sys.stdin:
        print(json.dumps([memory.ctypes.data, *agent.get_agent_metadata()]), file=results)


class Nixl:
    """A value has the same offset in the source, the holder's memory and the target.

    Like the engines' connectors, it prepares the descriptors of all values once, and names them by index in a transfer.
    """

    def __init__(self, holder: Process, source: Any, target: Any) -> None:
        self.remote, *metadata = map(int, holder.request())
        self.source, self.target = source, target
        self.agent = open_agent("client", source, target)
        self.agent.add_remote_agent(bytes(metadata))
        self.indices: dict[str, int] = {}

    def buffers(self, rows: Any) -> list[Any]:
        count, size = rows.shape

        def prepare(agent: str, base: int) -> Any:
            return self.agent.prep_xfer_dlist(agent, [(base + at * size, size, 0) for at in range(count)], "DRAM")

        self.sources, self.targets = (prepare("NIXL_INIT_AGENT", it.ctypes.data) for it in (self.source, self.target))
        self.held = prepare("holder", self.remote)
        self.rows = list(self.target[: count * size].reshape(count, size))
        return list(range(count))

    def put(self, keys: list[str], buffers: list[Any], size: int) -> None:
        self.indices.update(zip(keys, buffers, strict=True))
        self.transfer("WRITE", self.sources, buffers)

    def get(self, keys: list[str]) -> Sequence[Any]:
        indices = [self.indices[key] for key in keys]
        self.transfer("READ", self.targets, indices)
        return [self.rows[at] for at in indices]

    def delete(self, keys: list[str]) -> None:
        self.indices.clear()
        self.target.fill(0)

    def transfer(self, operation: str, local: Any, indices: list[int]) -> None:
        handle = self.agent.make_prepped_xfer(operation, local, indices, self.held, indices)
        state, deadline = self.agent.transfer(handle), monotonic() + TIMEOUT
        while state == "PROC" and monotonic() < deadline:
            state = self.agent.check_xfer_state(handle)
        assert state == "DONE", state
        self.agent.release_xfer_handle(handle)


def main() -> None:
    parser = peer.argument_parser(__doc__)
    parser.add_argument("--tls", default="tcp", help="UCX's transports")
    arguments = parser.parse_args()
    os.environ.update(UCX_TLS=arguments.tls, UCX_NET_DEVICES="lo", NIXL_LOG_LEVEL="WARN")
    source, target = peer.pools()
    with ExitStack() as cleanup:
        nixl = Nixl(Process(cleanup, sys.executable, "-c", "import bench_nixl; bench_nixl.serve()"), source, target)
        peer.measure(nixl, source, dict.fromkeys([1, peer.BATCH], ("WRITE", "READ")), arguments)
    # A library in NIXL 1.5.1's wheel crashes in its exit handler.
    os._exit(0)


if __name__ == "__main__":
    main()
