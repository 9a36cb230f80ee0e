"""Times Redis over loopback TCP, without persistence."""

from collections.abc import Sequence
from contextlib import ExitStack
from typing import Any

import redis

import peer
from processes import LOOPBACK, TIMEOUT, Process, free_ports


class Redis:
    def __init__(self, port: int) -> None:
        self.server = redis.Redis(LOOPBACK, port, socket_timeout=TIMEOUT)

    def buffers(self, rows: Any) -> list[Any]:
        return [row.tobytes() for row in rows]

    def put(self, keys: list[str], buffers: list[Any], size: int) -> None:
        if len(keys) == 1:
            self.server.set(keys[0], buffers[0])
            return
        pipeline = self.server.pipeline(transaction=False)
        for key, value in zip(keys, buffers, strict=True):
            pipeline.set(key, value)
        pipeline.execute()

    def get(self, keys: list[str]) -> Sequence[Any]:
        return [self.server.get(keys[0])] if len(keys) == 1 else list(self.server.mget(keys))

    def delete(self, keys: list[str]) -> None:
        self.server.delete(*keys)


def main() -> None:
    arguments = peer.argument_parser(__doc__).parse_args()
    [port] = free_ports(1)
    with ExitStack() as cleanup:
        options = ["--bind", LOOPBACK, "--port", str(port), "--save", "", "--loglevel", "warning"]
        Process(cleanup, "redis-server", *options).wait_for_port(port)
        peer.measure(Redis(port), peer.pools()[0], {1: ("SET", "GET"), peer.BATCH: ("SET-pipe", "MGET")}, arguments)


if __name__ == "__main__":
    main()
