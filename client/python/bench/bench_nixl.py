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
    """A value has the same offset in the source, the holder's memory and the target."""

    def __init__(self, holder: Process, source: Any, target: Any) -> None:
        self.remote, *metadata = map(int, holder.request())
        self.source, self.target = source.ctypes.data, target
        self.agent = open_agent("client", source, target)
        self.agent.add_remote_agent(bytes(metadata))
        self.places: dict[str, tuple[int, int]] = {}

    def buffers(self, rows: Any) -> list[Any]:
        return [row.ctypes.data - self.source for row in rows]

    def put(self, keys: list[str], buffers: list[Any], size: int) -> None:
        places = [(offset, size) for offset in buffers]
        self.places.update(zip(keys, places, strict=True))
        self.transfer("WRITE", self.source, places)

    def get(self, keys: list[str]) -> Sequence[Any]:
        places = [self.places[key] for key in keys]
        self.transfer("READ", self.target.ctypes.data, places)
        return [self.target[offset : offset + size] for offset, size in places]

    def delete(self, keys: list[str]) -> None:
        self.places.clear()
        self.target.fill(0)

    def transfer(self, operation: str, local: int, places: list[tuple[int, int]]) -> None:
        sides = ([(base + offset, size, 0) for offset, size in places] for base in (local, self.remote))
        descriptors = (self.agent.get_xfer_descs(side, "DRAM") for side in sides)
        handle = self.agent.initialize_xfer(operation, *descriptors, "holder")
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
