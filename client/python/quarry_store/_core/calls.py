"""Derives the blocking and the asyncio form of a method from one definition.

A definition is a generator that yields native calls and receives their results or exceptions.
"""

import asyncio
import contextvars
import functools
import inspect
import os
from collections.abc import Callable, Coroutine, Generator
from typing import Any, NamedTuple, ParamSpec, TypeAlias, TypeVar, get_args
from weakref import WeakKeyDictionary

from .._native import Call, Queue
from .workers import Workers

P = ParamSpec("P")
T = TypeVar("T")


class Blocking(NamedTuple):
    """A step that runs the caller's code, such as a file's `read`. Asyncio runs it in a thread."""

    wait: Callable[[], Any]


Steps: TypeAlias = Generator[Call[Any] | Blocking, Any, T]

# Each event loop has a queue of native calls. A finished call signals the queue's event fd, which wakes the loop.
_queues: WeakKeyDictionary[asyncio.AbstractEventLoop, Queue[asyncio.Future[None]]] = WeakKeyDictionary()


def step(call: Call[T]) -> Steps[T]:
    """Yields `call`, and keeps the type of its result."""
    result: T = yield call
    return result


def complete(steps: Steps[T]) -> T:
    """Runs `steps` on this thread."""
    try:
        call = next(steps)
        while True:
            try:
                reply = call.wait()
            except BaseException as error:
                call = steps.throw(error)
            else:
                call = steps.send(reply)
    except StopIteration as end:
        result: T = end.value
        return result


async def complete_async(steps: Steps[T]) -> T:
    """Runs `steps` without blocking the event loop."""
    try:
        call = next(steps)
        while True:
            try:
                reply = await (in_thread(call.wait) if isinstance(call, Blocking) else run(call))
            except BaseException as error:
                call = steps.throw(error)
            else:
                call = steps.send(reply)
    except StopIteration as end:
        result: T = end.value
        return result


async def in_thread(work: Callable[[], T]) -> T:
    """Like `asyncio.to_thread`, but also works once the main thread has ended."""
    work = functools.partial(contextvars.copy_context().run, work)
    try:
        future = asyncio.get_running_loop().run_in_executor(None, work)
    except RuntimeError:
        thread = Workers(1, "quarry")
        future = asyncio.wrap_future(thread.submit(work))
        thread.close()
    return await future


def blocking(definition: Callable[P, Steps[T]]) -> Callable[P, T]:
    """Makes the blocking method of a definition."""

    def method(*args: P.args, **kwargs: P.kwargs) -> T:
        return complete(definition(*args, **kwargs))

    _describe(method, definition)
    return method


def awaitable(definition: Callable[P, Steps[T]]) -> Callable[P, Coroutine[Any, Any, T]]:
    """Makes the asyncio method of a definition."""

    async def method(*args: P.args, **kwargs: P.kwargs) -> T:
        return await complete_async(definition(*args, **kwargs))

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
