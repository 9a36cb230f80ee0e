"""Derives the blocking and the asyncio form of a method from one definition.

A definition is a generator that yields native calls and receives their results.
"""

import asyncio
import functools
import inspect
import os
from collections.abc import Callable, Coroutine, Generator
from typing import Any, ParamSpec, TypeAlias, TypeVar, get_args
from weakref import WeakKeyDictionary

from ._native import Call, Queue

P = ParamSpec("P")
T = TypeVar("T")
Steps: TypeAlias = Generator[Call[Any], Any, T]

_queues: WeakKeyDictionary[asyncio.AbstractEventLoop, Queue[asyncio.Future[None]]] = WeakKeyDictionary()


def step(call: Call[T]) -> Steps[T]:
    """Yields `call`, and keeps the type of its result."""
    result: T = yield call
    return result


def blocking(definition: Callable[P, Steps[T]]) -> Callable[P, T]:
    def method(*args: P.args, **kwargs: P.kwargs) -> T:
        steps, reply = definition(*args, **kwargs), None
        try:
            while True:
                reply = steps.send(reply).wait()
        except StopIteration as end:
            result: T = end.value
            return result

    _describe(method, definition)
    return method


def awaitable(definition: Callable[P, Steps[T]]) -> Callable[P, Coroutine[Any, Any, T]]:
    async def method(*args: P.args, **kwargs: P.kwargs) -> T:
        steps, reply = definition(*args, **kwargs), None
        try:
            while True:
                reply = await run(steps.send(reply))
        except StopIteration as end:
            result: T = end.value
            return result

    _describe(method, definition)
    return method


async def run(call: Call[T]) -> T:
    """Awaits `call`. Cancellation stops it before the caller resumes."""
    loop = asyncio.get_running_loop()
    queue = _queues.get(loop)
    if queue is None:
        queue = _queues[loop] = Queue()
        loop.add_reader(queue.fileno(), _wake, queue)
    finished = loop.create_future()
    try:
        queue.submit(call, finished)
        await finished
    except BaseException:
        call.cancel()
        raise
    return call.result()


def _wake(queue: Queue[asyncio.Future[None]]) -> None:
    os.eventfd_read(queue.fileno())
    for finished in queue.drain():
        if not finished.done():
            finished.set_result(None)


def _describe(method: Any, definition: Callable[..., object]) -> None:
    """Makes `help()` show the definition's text and parameters, and its final result."""
    functools.update_wrapper(method, definition)
    signature = inspect.signature(definition)
    method.__signature__ = signature.replace(return_annotation=get_args(signature.return_annotation)[-1])
