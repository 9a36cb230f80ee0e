"""Lets Lightning's `ckpt_path="last"` find its checkpoint in a `quarry://` folder.

Lightning's search drops the scheme of each name that it finds, and then looks for those names on the local disk. No
listing can prevent that, because Lightning also turns `://` into `:/`. So this module wraps the search.
"""

import sys
from contextlib import suppress
from functools import cache, wraps
from typing import Any

from fsspec.core import url_to_fs

_PACKAGES = ("lightning.pytorch", "pytorch_lightning")


def callbacks() -> list[Any]:
    """The entry point that each new trainer calls. One without a logger opens no URL before its search."""
    keep_scheme_in_lightning()
    return []


def keep_scheme_in_lightning() -> None:
    """Adapts each package of Lightning that the program has imported. Other folders than Quarry's see no change."""
    for package in _PACKAGES:
        with suppress(KeyError, AttributeError):
            _wrap_search(sys.modules[f"{package}.callbacks.model_checkpoint"].ModelCheckpoint)
            _wrap_pickling(sys.modules[package].Trainer)


@cache
def _wrap_search(saver_class: Any) -> None:
    search, folder_of = saver_class._find_last_checkpoints, saver_class._ModelCheckpoint__resolve_ckpt_dir

    @wraps(search)
    def search_urls(saver: Any, trainer: Any) -> Any:
        folder = str(folder_of(saver, trainer))
        if not folder.startswith("quarry://"):
            return search(saver, trainer)
        # A saver that takes its folder from the trainer has the local file system until after the search.
        saver._fs, _ = url_to_fs(folder)
        return {saver._fs.unstrip_protocol(name) for name in search(saver, trainer)}

    saver_class._find_last_checkpoints = search_urls


@cache
def _wrap_pickling(trainer_class: Any) -> None:
    """A spawned process calls no entry point, but it adapts Lightning when it unpickles a Quarry file system."""
    state_of = trainer_class.__getstate__

    def state_with_file_system(trainer: Any) -> Any:
        state, root = state_of(trainer), str(trainer.default_root_dir)
        return state | {"_quarry_fs": url_to_fs(root)[0]} if root.startswith("quarry://") else state

    trainer_class.__getstate__ = state_with_file_system
