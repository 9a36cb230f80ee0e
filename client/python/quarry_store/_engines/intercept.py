"""Wraps methods of an engine. Neither SGLang nor vLLM tells a storage tier that the weights change."""

import logging
import pkgutil
from collections.abc import Callable
from functools import wraps
from typing import Any, TypeAlias

Method: TypeAlias = Callable[..., Any]

_logger = logging.getLogger("quarry_store")


def intercept(owner: str, *names: str) -> Callable[[Method], Method]:
    """Routes the methods `names` of the class `owner` through the decorated function, which gets the original first."""

    def decorate(around: Method) -> Method:
        for name in names:
            try:
                engine_class = pkgutil.resolve_name(owner)
                setattr(engine_class, name, _wrapped(getattr(engine_class, name), around))
            except (AttributeError, ImportError) as error:
                _logger.warning("Quarry cannot follow this engine's weight updates; restart it instead: %s", error)
        return around

    return decorate


def _wrapped(original: Method, around: Method) -> Method:
    @wraps(original)
    def method(*arguments: Any, **options: Any) -> Any:
        return around(original, *arguments, **options)

    return method
