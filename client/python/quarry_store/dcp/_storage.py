"""What torch asks of both a storage reader and a storage writer."""

import os
from typing import Any

import torch

from .._checkpoints.folder import Folder


class FolderStorage:
    """Names its folder by a URL."""

    _folder: Folder

    @property
    def checkpoint_id(self) -> str:
        """The `quarry://` URL of the checkpoint's folder."""
        return self._folder.url

    @classmethod
    def validate_checkpoint_id(cls, checkpoint_id: str | os.PathLike[str]) -> bool:
        return os.fspath(checkpoint_id).startswith("quarry://")


def has_methods_of(planner: object, default_class: type, *names: str) -> bool:
    """Whether neither the planner nor its class replaces these methods of `default_class`."""
    return all(
        getattr(getattr(planner, name, None), "__func__", None) is getattr(default_class, name) for name in names
    )


def finished(result: object) -> Any:
    """Returns a future that already has `result`."""
    future = torch.futures.Future()
    future.set_result(result)
    return future
