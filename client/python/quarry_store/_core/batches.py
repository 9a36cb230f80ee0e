"""The arguments and results of native batch calls.

The handles of namespaces, pins and objects use these helpers. The native module, which is the Rust client, takes lists,
and returns a result or an exception object for each item. This module turns those into raised errors.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, TypeAlias, TypeVar, cast

from .._native import Call
from ..errors import BatchError, BatchUnavailableError, QuarryError, UnavailableError
from .buffers import Data, plain_views, target
from .calls import Steps, step

T = TypeVar("T")
Key: TypeAlias = str | bytes
"""A string stands for its UTF-8. The key of a value or object has 1 to 512 bytes."""
# With `Data` as the mapping's values, mypy would reject a literal that mixes buffer types.
Items: TypeAlias = Mapping[Any, Any] | Iterable[tuple[Key, Data]]
"""A mapping from `Key` to `Data`, or such pairs."""
Lengths: TypeAlias = list[int | QuarryError | None]
"""For each key of a read: the length of its value, its error, or `None` if the key does not exist."""


def key_list(keys: Iterable[T]) -> list[T]:
    # A string is iterable too, and would become one key per character.
    if isinstance(keys, str | bytes):
        raise TypeError("expected a list of keys, not a single key")
    return list(keys)


def split(items: Items) -> tuple[list[Key], list[Data]]:
    """Returns the keys and the data as two lists in the same order."""
    pairs = cast("list[tuple[Key, Data]]", list(items.items() if isinstance(items, Mapping) else items))
    return [key for key, _ in pairs], [data for _, data in pairs]


@contextmanager
def about(key: Key) -> Iterator[None]:
    """Sets the key of an error that has none."""
    try:
        yield
    except QuarryError as error:
        if error.key is None:
            error.key = key
        raise


def single(key: Key, results: Sequence[T | QuarryError]) -> T:
    """Returns the only result, or raises it."""
    (result,) = results
    if isinstance(result, QuarryError):
        result.key = key
        raise result
    return result


def checked(keys: Sequence[Key], results: Sequence[T | QuarryError]) -> list[T]:
    """Returns the results, or raises `BatchError` if any is an error."""
    errors = []
    for key, result in zip(keys, results, strict=True):
        if isinstance(result, QuarryError):
            result.key = key
            errors.append(result)
    if not errors:
        return cast("list[T]", results)
    kind = BatchUnavailableError if all(isinstance(error, UnavailableError) for error in errors) else BatchError
    batch = kind(f"{errors[0].args[0]} ({len(errors)} of {len(keys)} items failed)")
    batch.key = errors[0].key
    batch.results = results
    batch.retryable = all(error.retryable for error in errors)
    raise batch from errors[0]


def read_into(buffers: Sequence[Data], read: Callable[[list[memoryview]], Call[Lengths]]) -> Steps[Lengths]:
    """Fills the caller's buffers through the native call that `read` makes.

    That call can write only to contiguous host memory. For any other buffer, such as a tensor on a GPU, `target`
    supplies temporary memory and a function `copy_back`, which copies the value from there. `yield from step(call)`
    waits for a call, in a way that serves both the blocking and the asyncio methods.
    """
    if views := plain_views(buffers):
        # All buffers can be written directly.
        return (yield from step(read(views)))
    targets = [target(buffer) for buffer in buffers]
    lengths = yield from step(read([view for view, _ in targets]))
    for (_, copy_back), length in zip(targets, lengths, strict=True):
        # A missing key or an error leaves nothing to copy.
        if copy_back and isinstance(length, int):
            copy_back(length)
    return lengths
