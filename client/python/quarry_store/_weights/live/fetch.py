"""One rank's fetch of a version in the background. The front end polls it through the engine, whose steps go on."""

from collections.abc import Callable
from concurrent.futures import Future
from typing import Generic, TypedDict, TypeVar

from ..._core.background import in_background
from .fit import UnfitError

Result = TypeVar("Result")


class Progress(TypedDict):
    """It is a dictionary, because the engines send it between their processes."""

    is_staged: bool
    failure: str | None
    is_unfit: bool
    """Whether the failure would be the same at another try."""


class Fetch(Generic[Result]):
    """Runs `work` for one version at a time. Only the engine's thread calls it."""

    def __init__(self, work: Callable[[str], Result]) -> None:
        self._work = work
        self._job: tuple[str, Future[Result]] | None = None

    def advance(self, version: str) -> Progress:
        """Starts to fetch a version, and never waits. After a failure, the next call starts again."""
        if self._job is None or (self._job[0] != version and self._job[1].done()):
            self._job = version, in_background(lambda: self._work(version))
        if self._job[0] != version or not self._job[1].done():
            return Progress(is_staged=False, failure=None, is_unfit=False)
        if error := self._job[1].exception():
            self._job = None
            return Progress(is_staged=False, failure=str(error) or repr(error), is_unfit=isinstance(error, UnfitError))
        return Progress(is_staged=True, failure=None, is_unfit=False)

    def take(self, version: str) -> Result:
        """Checks that the fetch of `version` has succeeded, and forgets it."""
        if self._job is None or self._job[0] != version or not self._job[1].done() or self._job[1].exception():
            raise RuntimeError(f"version {version} is not staged")
        job, self._job = self._job, None
        return job[1].result()

    def discard(self) -> None:
        """Waits for a running fetch, which ends by itself once it makes no progress."""
        if self._job is not None:
            self._job[1].exception()
        self._job = None
