"""Keeps an adapter's exceptions away from a running engine, which would end on them."""

import logging
import time
from collections.abc import Callable
from functools import wraps
from typing import Any, ParamSpec, TypeVar

from .._core.logs import log_aside

Parameters = ParamSpec("Parameters")
Result = TypeVar("Result")

_LOG_INTERVAL = 10.0


def contained(
    fallback: Callable[..., Any] = lambda *_, **__: None,
) -> Callable[[Callable[Parameters, Result]], Callable[Parameters, Result]]:
    """If the decorated method raises an exception, logs it and returns what `fallback` returns for the same arguments.

    A fault tends to repeat with every request, so each method logs at most once in 10 s.
    """

    def decorate(method: Callable[Parameters, Result]) -> Callable[Parameters, Result]:
        count = 0
        logged_at: float | None = None

        @wraps(method)
        def call(*arguments: Parameters.args, **options: Parameters.kwargs) -> Result:
            nonlocal count, logged_at
            try:
                return method(*arguments, **options)
            except Exception as error:
                count += 1
                if logged_at is None or time.monotonic() - logged_at >= _LOG_INTERVAL:
                    logged_at = time.monotonic()
                    message = "Quarry's adapter failed in %s, counted as a miss (%d so far)"
                    log_aside(logging.ERROR, message, method.__qualname__, count, error=error)
            result: Result = fallback(*arguments, **options)
            return result

        return call

    return decorate
