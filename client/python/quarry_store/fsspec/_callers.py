"""Tells which library is calling.

Torch and torchtitan pass nothing but a URL, and the same call needs different answers. While the origin is away,
`exists(".metadata")` must say no to a save, and must raise for a script that would otherwise start over.
"""

import inspect
from collections.abc import Iterator
from contextlib import contextmanager

from .._objects.background import log_failed_save

TORCH = "torch.distributed.checkpoint."
TORCHTITAN = "torchtitan.components.checkpoint"


def is_called_by(package: str) -> bool:
    """Whether a module whose name starts with `package` is on this thread's stack."""
    frame = inspect.currentframe()
    while frame and not str(frame.f_globals.get("__name__")).startswith(package):
        frame = frame.f_back
    return frame is not None


@contextmanager
def reported_to_trainer(path: object) -> Iterator[None]:
    """Logs an error that ends a background save of torch."""
    try:
        yield
    except Exception as error:
        if is_called_by(TORCH):
            log_failed_save(str(path), error)
        raise
