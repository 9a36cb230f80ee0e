"""Times Mooncake Store over loopback TCP, with a master and one store node."""

from collections.abc import Sequence
from contextlib import ExitStack
from typing import Any

import peer
from contenders import Mooncake
from processes import start_mooncake


class InPlace(Mooncake):
    """Gets into registered memory, because Mooncake's `get` copies each value once more."""

    def __init__(self, master: str, source: Any, target: Any) -> None:
        super().__init__(master, source, target)
        self.target = target

    def buffers(self, rows: Any) -> list[Any]:
        count, size = rows.shape
        self.rows = list(self.target[: count * size].reshape(count, size))
        self.addresses = super().buffers(self.rows)
        return super().buffers(rows)

    def get(self, keys: list[str]) -> Sequence[Any]:
        assert all(self.get_into(keys, self.addresses[: len(keys)], self.rows[0].nbytes))
        return self.rows[: len(keys)]

    def delete(self, keys: list[str]) -> None:
        super().delete(keys)
        self.target.fill(0)


def main() -> None:
    arguments = peer.argument_parser(__doc__).parse_args()
    source, target = peer.pools()
    with ExitStack() as cleanup:
        mooncake = InPlace(start_mooncake(cleanup), source, target)
        cleanup.callback(mooncake.store.close)
        peer.measure(mooncake, source, {1: ("put", "get"), peer.BATCH: ("put_batch", "get_batch")}, arguments)


if __name__ == "__main__":
    main()
