"""Times Mooncake Store over loopback TCP, with a master and one store node."""

from contextlib import ExitStack

import peer
from contenders import Mooncake
from processes import start_mooncake


def main() -> None:
    arguments = peer.argument_parser(__doc__).parse_args()
    source, target = peer.pools()
    with ExitStack() as cleanup:
        mooncake = Mooncake(start_mooncake(cleanup), source, target)
        cleanup.callback(mooncake.store.close)
        peer.measure(mooncake, source, {1: ("put", "get"), peer.BATCH: ("put_batch", "get_batch")}, arguments)


if __name__ == "__main__":
    main()
