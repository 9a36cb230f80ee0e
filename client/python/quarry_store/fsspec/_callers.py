"""Tells the file system which library is calling: the one that its option `caller` names, or else one on the stack.

Torch and torchtitan pass nothing but a URL, and the same call needs different answers. While the origin is away,
`exists(".metadata")` must say no to a save, and must raise for a script that would otherwise start over.
"""

import dis
import inspect
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Literal, TypeAlias, get_args

from .._checkpoints.background import log_failed_save
from ..errors import InvalidArgumentError

Caller: TypeAlias = Literal["detect", "torch", "torchtitan", "other"]

_TORCH = "torch.distributed.checkpoint."
_TORCHTITAN = "torchtitan.components.checkpoint"


def check_caller(caller: Caller) -> None:
    if caller not in get_args(Caller):
        raise InvalidArgumentError(f"caller must be one of {', '.join(get_args(Caller))}, found {caller!r}")


def is_torch(caller: Caller) -> bool:
    """Whether the current call counts as part of a save or load of torch, which torchtitan uses too."""
    if caller == "detect":
        return _is_on_stack(_TORCH)
    return caller in ("torch", "torchtitan")


def is_torchtitan(caller: Caller) -> bool:
    if caller == "detect":
        return _is_on_stack(_TORCHTITAN)
    return caller == "torchtitan"


def is_opening_file() -> bool:
    """Whether the current call comes from `fsspec.open`, which makes the folder of each file that it writes."""
    return _is_on_stack("fsspec.core")


def overwrites_by_rm() -> bool:
    """Whether the caller writes into what it has removed, and would take files that stay for its own."""
    return _is_on_stack("zarr.") or _is_on_stack("pyarrow.")


@contextmanager
def reported_to_trainer(caller: Caller, path: object) -> Iterator[None]:
    """Logs an error that ends a background save of torch."""
    try:
        yield
    except Exception as error:
        if is_torch(caller):
            log_failed_save(str(path), error)
        raise


def is_leaving_block(error: BaseException) -> bool:
    """Whether the current call comes from the `__exit__` of a `with` block that `error` is leaving.

    The `__exit__` of `io`'s wrappers has no frame, so only the instruction of the block's own frame shows this.
    """
    passed = {frame for frame, _ in traceback.walk_tb(error.__traceback__)}
    running = (frame for frame, _ in traceback.walk_stack(inspect.currentframe()))
    return any(it in passed and it.f_code.co_code[it.f_lasti] == dis.opmap["WITH_EXCEPT_START"] for it in running)


def _is_on_stack(package: str) -> bool:
    """Whether a module whose name starts with `package` is on this thread's stack."""
    frame = inspect.currentframe()
    while frame and not str(frame.f_globals.get("__name__")).startswith(package):
        frame = frame.f_back
    return frame is not None
