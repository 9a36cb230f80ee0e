"""The folder of one checkpoint, as `QuarryWriter` and `QuarryCallback` use it. `Saves` has the protocol of a save."""

import os
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Self

from .._core.calls import complete
from .._native import Rules
from .._object_stat import ObjectStat
from .._objects.handles import Objects
from .._objects.options import PutOptions, Seconds
from .._objects.run import Checkpoint, Run
from ..errors import AlreadyExistsError, BatchError, InvalidArgumentError
from .saves import Saves, is_notice, leftovers_in, unique_name

METADATA = Rules.METADATA
TIMEOUT = 60.0
"""The default limit of each step of a transfer, in seconds. A failed save costs more than a long wait."""


@dataclass(frozen=True)
class Folder:
    """The keys that start with `path` and a slash."""

    objects: Objects
    path: str
    timeout: float

    @classmethod
    def of(cls, store: Run | Objects, name: int | str | Checkpoint, timeout: float) -> Self:
        objects = store.objects if isinstance(store, Run) else store
        if isinstance(objects, Objects):
            if isinstance(name, Checkpoint):
                return cls(objects, name.key, timeout)
            if isinstance(store, Run) and not isinstance(name, str):
                return cls(objects, store.key(name), timeout)
            if store is objects and isinstance(name, str):
                return cls(objects, "", timeout).moved(name)
        found = f"{type(store).__name__} and {type(name).__name__}"
        raise TypeError(f"expected a Run and a step, or Objects and a folder, not {found}")

    @property
    def url(self) -> str:
        return f"quarry://{self.objects.name}/{self.path}"

    def moved(self, name: str | os.PathLike[str]) -> Self:
        """Returns another folder of the namespace, which `name` gives as a key or a URL."""
        path = os.fspath(name).removeprefix(f"quarry://{self.objects.name}/").rstrip("/")
        if not path or "://" in path:
            raise InvalidArgumentError(f"expected a folder of the namespace {self.objects.name}, found {name!r}")
        return replace(self, path=path)

    def key(self, name: str) -> str:
        return f"{self.path}/{name}"

    def check_free(self) -> None:
        """Raises the error that `commit` would raise for an existing checkpoint, and clears the folder for a save.

        It removes the marker of a broken checkpoint and the parts of failed saves, so it must precede all puts.
        """
        is_taken = self._is_taken()
        if is_taken and self._remove_broken():
            is_taken = self._is_taken()
        if is_taken:
            advice = "save another step, or first call the run's `rewind` or `delete`"
            raise AlreadyExistsError(f"{self.url} already has a checkpoint: {advice}")
        self._remove_leftovers()

    def remove_other_leftovers(self) -> bool:
        """Deletes the parts of failed saves of the run's other steps, and returns whether there were any.

        Only a save that lacks room calls it, because it also ends a save of another step that is still running.
        """
        run, slash, _ = self.path.rpartition("/")
        if not _is_step(self.path):
            return False
        prefixes, _ = self.objects.list_folder(run + slash, cluster_only=True, timeout=self.timeout)
        steps = [it for it in prefixes if _is_step(it.rstrip("/")) and it != self.key("")]
        cleared = [folder for folder in map(self.moved, steps) if folder._remove_leftovers()]
        for folder in cleared:
            # No save follows there that would delete the notices.
            complete(folder._saves.sweep([name for name in complete(folder._saves.files()) if is_notice(name)]))
        return bool(cleared)

    def commit(self, metadata: bytes, parts: Sequence[ObjectStat], options: PutOptions, elapsed: float) -> None:
        """Completes the checkpoint. `elapsed` is the number of seconds since before the first part was put."""
        parts = [*parts, *self._put_marks(options)]
        options = self._saves.create_once(options)
        try:
            leftovers = complete(self._saves.commit(METADATA, metadata, parts, options, elapsed))
        except AlreadyExistsError:
            # The save whose parts this one has deleted may have put its marker since.
            if not self._remove_broken():
                raise
            leftovers = complete(self._saves.commit(METADATA, metadata, parts, options, elapsed))
        complete(self._saves.sweep(leftovers))

    def wait_for_origin(self, timeout: float) -> None:
        try:
            self.objects.persist(self.key(METADATA), timeout)
        except BatchError as error:
            raise error.errors[0] from None

    @property
    def _saves(self) -> Saves:
        return Saves(self.objects, self.key(""), self.timeout)

    def _put_marks(self, options: PutOptions) -> list[ObjectStat]:
        """Repeats the marks in the marker's user metadata as empty files, which survive a copy through a disk."""
        names = Rules.missing_marks(dict(options.get("metadata") or {}), [])
        plain = options | {"metadata": None}
        return [self.objects.put(self.key(unique_name() + name), b"", **plain) for name in names]

    def _is_taken(self) -> bool:
        """Whether the folder has `.metadata`. It finds out by starting a put of that key, and aborting it."""
        # Unlike a stat, a put goes on while the origin is down. With upload "never" it would not ask the origin at all.
        options = PutOptions(upload="manual" if self.objects.origin else "never", timeout=self.timeout)
        try:
            self.objects.create(self.key(METADATA), **self._saves.create_once(options)).abort()
        except AlreadyExistsError:
            return True
        return False

    def _remove_broken(self) -> bool:
        """Deletes the marker of a step that can never load. `latest` skips it, so a resumed run saves it again."""
        key = self.key(METADATA)
        steps = Run(self.objects, self.path.rpartition("/")[0]).steps(timeout=self.timeout)
        if not any(it.key == self.path and it.state == "broken" for it in steps):
            return False
        # Another program may still be copying a checkpoint that only the origin has.
        if (marker := self.objects.stat(key, timeout=self.timeout)) and marker.state is None:
            return False
        self.objects.delete(key, timeout=self.timeout)
        return True

    def _remove_leftovers(self) -> bool:
        """Frees the room that failed saves take in a folder without `.metadata`. Returns whether they took any."""
        found = leftovers_in(complete(self._saves.files()))
        # Most steps of a run are uploaded, and so need no look for their marker.
        if all(stat.state == "uploaded" for stat in found.values()) or self._is_taken():
            return False
        return complete(self._saves.remove_leftovers(found))


def _is_step(path: str) -> bool:
    """Whether the folder has the name that `Run.key` gives. The leftovers in others may not be those of this run."""
    step = Rules.step_of(path)
    return step is not None and path.rpartition("/")[2] == f"step-{step}"


def put_options(
    folder: Folder, step: int | str, persist_every: int | None, ttl: Seconds | None, copies: int | None
) -> PutOptions:
    """Returns the options of all puts of one save."""
    options = PutOptions(copies=copies, timeout=folder.timeout)
    if persist_every is None:
        if ttl is not None:
            raise InvalidArgumentError("ttl applies to the steps that persist_every skips, so it needs that option")
        return options
    if isinstance(step, str):
        raise InvalidArgumentError("persist_every needs a Run and a step")
    if not isinstance(persist_every, int) or persist_every < 1:
        raise InvalidArgumentError(f"persist_every must be a positive integer, found {persist_every!r}")
    if folder.objects.origin is None:
        raise InvalidArgumentError(f"persist_every needs an origin, and the namespace {folder.objects.name} has none")
    # The TTL is for the skipped steps only.
    options.update({"upload": "never", "ttl": ttl} if step % persist_every else {"upload": "auto"})
    # `keep_last` spares a milestone. If no step is skipped, that would leave it nothing to delete.
    if persist_every > 1 and step % persist_every == 0:
        options["metadata"] = {Rules.MILESTONE: "true"}
    return options
