"""Times Redis over loopback TCP, without persistence."""

from contextlib import ExitStack

import peer
from contenders import Redis
from processes import start_redis


def main() -> None:
    arguments = peer.argument_parser(__doc__).parse_args()
    with ExitStack() as cleanup:
        names = {1: ("SET", "GET"), peer.BATCH: ("SET-batch", "MGET")}
        peer.measure(Redis(start_redis(cleanup)), peer.pools()[0], names, arguments)


if __name__ == "__main__":
    main()
