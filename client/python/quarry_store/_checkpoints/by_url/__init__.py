"""The file system's hook for checkpoints. `fsspec` uses only these names, and knows no rule itself."""

from ._deletes import delete_in_order
from ._downloads import prepare_download, retract_local_markers
from ._names import is_commit, is_marker
from ._outage import info, is_file, is_folder, is_only_in_cluster, list_folder
from ._overwrites import OpenSource, Overwrites, Source, open_data, open_file, open_object
from ._plan import Pair, Plan
from ._puts import Draft, put, put_file
from ._rules import (
    await_successors,
    await_uploads_beside,
    finish_in_background,
    secure_copy,
    warn,
    warn_after_copy,
    warn_after_removal,
    watch,
)
from ._saves import begin_load, begin_save, commit_save, has_marker

__all__ = [
    "Draft",
    "OpenSource",
    "Overwrites",
    "Pair",
    "Plan",
    "Source",
    "await_successors",
    "await_uploads_beside",
    "begin_load",
    "begin_save",
    "commit_save",
    "delete_in_order",
    "finish_in_background",
    "has_marker",
    "info",
    "is_commit",
    "is_file",
    "is_folder",
    "is_marker",
    "is_only_in_cluster",
    "list_folder",
    "open_data",
    "open_file",
    "open_object",
    "prepare_download",
    "put",
    "put_file",
    "retract_local_markers",
    "secure_copy",
    "warn",
    "warn_after_copy",
    "warn_after_removal",
    "watch",
]
