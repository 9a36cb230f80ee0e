"""What torch asks of both a storage reader and a storage writer."""

import os
from typing import Any

import torch

from ._folder import Folder


class FolderStorage:
    """Names its folder by a URL."""

    _folder: Folder

    @property
    def checkpoint_id(self) -> str:
        return self._folder.url

    @classmethod
    def validate_checkpoint_id(cls, checkpoint_id: str | os.PathLike[str]) -> bool:
        return os.fspath(checkpoint_id).startswith("quarry://")


def finished(result: object) -> Any:
    """Returns a future that already has `result`."""
    future = torch.futures.Future()
    future.set_result(result)
    return future
