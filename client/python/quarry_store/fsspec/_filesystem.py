"""The file system that fsspec creates for `quarry://` URLs. Pickles name this module, so the class must stay here.

`_operations` maps each of fsspec's operations to calls on objects. It leaves the rules of checkpoints to one hook,
`_checkpoints.by_url`. `_callers` tells which library is calling.
"""

from ._operations.deletes import Deletes
from ._operations.files import Files
from ._operations.listings import Listings
from ._operations.moves import Moves
from ._operations.reads import Reads
from ._operations.writes import Writes


class QuarryFileSystem(Listings, Reads, Files, Writes, Moves, Deletes):
    """Namespaces of objects as folders. Threads may share it, and it survives pickling and forks.

    `fsspec.filesystem("quarry", **options)` returns one. It also has fsspec's other methods, such as `ls`, `cat`, `get`
    and `rm`. They raise `FileNotFoundError`, `FileExistsError` and `PermissionError` as a file system does.

    Options:
        cluster, credentials, timeout, window_bytes, provider, fabric_bind, congestion_control, host, zone, placement:
            as in `connect`.
        copies, upload, ttl, wait_for_origin, content_type, metadata: as in `Objects.put`. `open`, `pipe`, `put` and
            `copy` also take them.
        cluster_only: ignores the objects that only the origin has, so that listings work while it is down.
        replace_checkpoints: lets any save of torch replace a complete checkpoint, as torchtitan's `load_step` does.
        prune_timeout: the seconds that `rm` waits for the uploads that replace its targets in the origin. By default
            3600 for a step with `.metadata`, and else 600. After that, the targets stay.
        batch_size: the transfers that one call runs at once. By default 16, and 128 small objects of `cat` or `pipe`.
        caller: "torch" or "torchtitan" treats every call as part of that library's saves and loads, and "other" none.
            The default, "detect", looks for their modules on the call stack.
    """
