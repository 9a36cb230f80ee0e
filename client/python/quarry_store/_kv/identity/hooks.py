"""Observes calls inside an engine. Neither SGLang nor vLLM tells a storage tier that the weights change.

A hook never changes whether the engine's call runs, what it returns or what it raises. If a hook is missing or fails,
the adapter may have missed an update, so it must neither look up, load nor store a block from then on.
"""

import inspect
import logging
import pkgutil
from collections.abc import Callable
from dataclasses import dataclass
from functools import wraps
from typing import Any, TypeAlias

_logger = logging.getLogger("quarry_store")


@dataclass
class Call:
    """One call of an engine's method."""

    target: Any
    """The object whose method is called."""
    arguments: dict[str, Any]
    """The arguments by the names of their parameters, with defaults. A hook that runs before may replace them."""
    result: Any = None
    """What the method returned. None before the call, and if it raised an exception."""


Hook: TypeAlias = Callable[[Call], None]


class Hooks:
    """The hooks in one engine's classes."""

    def __init__(self) -> None:
        self.failure: str | None = None
        """Why the adapter cannot follow the weights. Once set, it stays until the process ends."""

    def before(self, owner: str, *names: str) -> Callable[[Hook], Hook]:
        """Runs the decorated function before the methods `names` of the class `owner`."""
        return lambda hook: self._install(owner, names, hook, is_before=True)

    def after(self, owner: str, *names: str) -> Callable[[Hook], Hook]:
        """Runs the decorated function after those methods, even if they raise an exception."""
        return lambda hook: self._install(owner, names, hook, is_before=False)

    def fail(self, cause: str) -> None:
        """Stops the sharing."""
        if self.failure is None:
            self.failure = cause
            _logger.error(
                "This engine shares no blocks through Quarry, because the adapter cannot follow its weight updates: %s",
                cause,
            )

    def _install(self, owner: str, names: tuple[str, ...], hook: Hook, *, is_before: bool) -> Hook:
        for name in names:
            try:
                engine_class = pkgutil.resolve_name(owner)
                setattr(engine_class, name, self._wrap(getattr(engine_class, name), hook, is_before=is_before))
            except Exception as error:
                self.fail(f"cannot hook {owner}.{name}: {error}")
        return hook

    def _wrap(self, original: Callable[..., Any], hook: Hook, *, is_before: bool) -> Callable[..., Any]:
        signature = inspect.signature(original)

        @wraps(original)
        def method(*arguments: Any, **options: Any) -> Any:
            try:
                bound = signature.bind(*arguments, **options)
            except TypeError as error:
                self.fail(f"{original.__qualname__} was called with unknown arguments: {error}")
                return original(*arguments, **options)
            bound.apply_defaults()
            call = Call(arguments[0], bound.arguments)
            if is_before:
                self._run(hook, call, original)
                return original(*bound.args, **bound.kwargs)
            try:
                call.result = original(*arguments, **options)
                return call.result
            finally:
                self._run(hook, call, original)

        return method

    def _run(self, hook: Hook, call: Call, original: Callable[..., Any]) -> None:
        try:
            hook(call)
        except Exception as error:
            self.fail(f"the hook on {original.__qualname__} failed: {error!r}")
