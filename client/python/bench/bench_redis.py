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

    def targets(self, rows: Any) -> list[Any]:
        return [row.data for row in rows]

    def put(self, keys: list[str], buffers: list[Any], size: int) -> None:
        if len(keys) == 1:
            self.server.set(keys[0], buffers[0])
        else:
            assert self.offer(keys, buffers, size) == len(keys)

    def offer(self, keys: list[str], buffers: list[Any], size: int) -> int:
        pipeline = self.server.pipeline(transaction=False)
        for key, value in zip(keys, buffers, strict=True):
            pipeline.set(key, value)
        return sum(it is True for it in pipeline.execute(raise_on_error=False))

    def get(self, keys: list[str]) -> Sequence[Any]:
        return [self.server.get(keys[0])] if len(keys) == 1 else list(self.server.mget(keys))

    def get_into(self, keys: list[str], buffers: list[Any], size: int) -> list[bool]:
        values = self.get(keys)
        for buffer, value in zip(buffers, values, strict=True):
            if value is not None:
                buffer[:] = value
        return [value is not None for value in values]

    def count(self, keys: list[str]) -> int:
        return int(self.server.dbsize())

    def delete(self, keys: list[str]) -> None:
        self.server.delete(*keys)


def start_redis(cleanup: ExitStack, *more: str) -> Redis:
    [port] = free_ports(1)
    options = ["--bind", LOOPBACK, "--port", str(port), "--save", "", "--loglevel", "warning", *more]
    Process(cleanup, "redis-server", *options).wait_for_port(port)
    return Redis(port)


def main() -> None:
    arguments = peer.argument_parser(__doc__).parse_args()
    with ExitStack() as cleanup:
        names = {1: ("SET", "GET"), peer.BATCH: ("SET-pipe", "MGET")}
        peer.measure(start_redis(cleanup), peer.pools()[0], names, arguments)


if __name__ == "__main__":
    main()
