"""The handles of a model's versions. Only the methods that take tensors import torch."""

import time
from concurrent.futures import Future
from dataclasses import dataclass, field
from functools import cached_property
from typing import TYPE_CHECKING, Any, Self

from .. import _native
from .._core.calls import Steps, awaitable, blocking, complete, complete_async, run, step
from .._core.link import Handle, Link
from ..errors import InvalidArgumentError
from .agreement import Call
from .slices import Model, TensorInfo

if TYPE_CHECKING:
    from .publisher import Publisher
    from .tensors import Stored

_WAIT_SECONDS = 600.0


@dataclass(frozen=True)
class Version:
    """A published version of a model."""

    id: str
    """Its step and a random number. The engines report it as their weight version."""
    step: int
    """The step that the trainer has given."""
    size: int
    """The bytes of all its tensors."""


@dataclass(frozen=True)
class Server:
    """A server that follows a model."""

    name: str
    """The name under which it reports."""
    version: str | None
    """The ID of the version that it serves."""
    error: str
    """Why it could not switch to a newer one. Empty if it has not failed."""
    follows: str | None = None
    """The tag, step or ID that it follows instead of the current version."""


@dataclass(frozen=True, eq=False)
class _Held(Version):
    _hold: _native.Hold = field(repr=False)

    @cached_property
    def tensors(self) -> dict[str, TensorInfo]:
        """All its tensors by name."""
        from .tensors import DTYPES

        return {name: TensorInfo(DTYPES[dtype], tuple(shape)) for name, dtype, shape in self._hold.tensors()}

    def _read_into(self, model: Model) -> Steps[None]:
        from .live.fit import ADAPTER_CONFIG
        from .targets import check_tied, spare_for, targets_of

        files = (yield from step(self._hold.files())) if ADAPTER_CONFIG in self._hold.file_names() else {}
        distinct, tied = targets_of(model, self.id, self.tensors, files.get(ADAPTER_CONFIG))
        yield from self._fill(distinct)
        for target in tied:
            spare = spare_for(target)
            yield from self._fill([spare])
            check_tied(target, spare)

    def _fill(self, targets: list["Stored"]) -> Steps[None]:
        from .reader import Reader
        from .tensors import bytes_of, describe

        usable = [it for it in targets if it.is_usable]
        reader = Reader(self._hold, [it for it in targets if not it.is_usable])
        yield self._hold.read_into(describe(usable), [bytes_of(it.slice.tensor) for it in usable])
        yield from reader.run()

    def release(self) -> None:
        """Lets the version go."""
        self._hold.release()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.release()


@dataclass(frozen=True, eq=False)
class HeldVersion(_Held):
    """A version that stays in the cluster until `release`, or the end of a `with` block."""

    def read_into(self, model: Model) -> None:
        """Fills a module or a state dict. Of a `DTensor` or a `Slice`, it reads only this process's slice.

        The tensors may have any type and device. A name or shape that the version lacks, or a quantized tensor without
        its scale, raises `InvalidArgumentError` before anything is written. After any other error, the contents of the
        tensors are undefined.
        """
        complete(self._read_into(model))

    def files(self) -> dict[str, bytes]:
        """Reads its small files, such as `config.json`. An adapter has `adapter_config.json`."""
        return self._hold.files().wait()


@dataclass(frozen=True, eq=False)
class AsyncHeldVersion(_Held):
    """`HeldVersion` for asyncio."""

    async def read_into(self, model: Model) -> None:
        """See `HeldVersion.read_into`."""
        await complete_async(self._read_into(model))

    async def files(self) -> dict[str, bytes]:
        """See `HeldVersion.files`."""
        return await run(self._hold.files())


class Reporter:
    """Keeps a server in the list of `Weights.servers`, until `close` or the end of a `with` block."""

    def __init__(self, native: _native.Reporter) -> None:
        self._native = native

    def set(self, version: Version | str | None, *, error: str = "", refused: Version | str | None = None) -> None:
        """Says which version the server serves, and why it lacks a newer one. It does not wait for the cluster.

        `refused` is a version that it will never take. A `wait_until_served` that needs this server then fails at once.
        """
        self._native.set(_id(version), error, _id(refused))

    def close(self) -> None:
        """Takes the server off the list."""
        self._native.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()


class _Base(Handle[_native.Weights]):
    _publisher: "Publisher | None" = None

    def __init__(self, native: _native.Weights, link: Link, namespace: str, model: str) -> None:
        super().__init__(native, link)
        self._names = namespace, model

    @property
    def follows(self) -> str | None:
        """The tag, step or ID after the `@` in the model's name. Without one, it follows the current version."""
        return self._native.follows()[0]

    @property
    def is_pinned(self) -> bool:
        """Whether that is a step or an ID, which never moves."""
        return self._native.follows()[1]

    def _reopen(self, client: _native.Client) -> _native.Weights:
        return client.weights(*self._names, None).wait()

    def __getstate__(self) -> dict[str, Any]:
        return super().__getstate__() | {"_publisher": None}


def wait_until_served(
    self: _Base, version: Version | int | str | None = None, *, servers: int, timeout: float = _WAIT_SECONDS
) -> Steps[None]:
    """Waits until this many servers serve `version` or a later one; by default the one that the handle follows.

    After `publish_async`, the default is that version, and a failure of that publish is raised here.

    Raises `LostError` if the cluster has lost the current version, and `DeadlineError` after `timeout` seconds.

    Raises `RefusedError` at once if too many servers refuse the current version. Each name counts as one server,
    and only if it follows what the handle follows.
    """
    if servers < 0:
        raise InvalidArgumentError(f"servers must not be negative, found {servers}")
    if version is None and self._publisher is not None:
        began = time.monotonic()
        self._publisher.wait_for_background(timeout)
        timeout = max(timeout - (time.monotonic() - began), 0)
    yield self._native.wait_until_served(_id(version), servers, timeout)


def versions(self: _Base) -> Steps[list[Version]]:
    """The kept versions. The current one is last."""
    return [Version(**fields) for fields in (yield from step(self._native.versions()))]


def servers(self: _Base) -> Steps[list[Server]]:
    """The servers that have reported within 15 seconds, sorted by name."""
    return [Server(*fields) for fields in (yield from step(self._native.servers()))]


def activate(self: _Base, version: Version | int | str) -> Steps[None]:
    """Makes a kept version the current one, until the next publish."""
    yield self._native.activate(_name(version))


def tag(self: _Base, version: Version | int | str, name: str) -> Steps[None]:
    """Gives a kept version the tag `name`, or moves that tag to it. The version stays while it has a tag."""
    yield self._native.tag(_name(version), name)


def untag(self: _Base, name: str) -> Steps[None]:
    """Removes a tag. The next publish deletes its version, unless that stays for another reason."""
    yield self._native.untag(name)


def tags(self: _Base) -> Steps[dict[str, Version]]:
    """The tags, each with its version."""
    return {name: Version(**fields) for name, fields in (yield from step(self._native.tags())).items()}


def report(self: _Base, server: str) -> Steps[Reporter]:
    """Enters a server of your own in the list of `servers`. The plug-ins for the engines do this by themselves."""
    return Reporter((yield from step(self._native.report(server))))


class Weights(_Base):
    """The versions of one model, from `Client.weights`. Only publishing, `activate` and tagging need the role `writer`.

    A step, an ID or a tag names a kept version wherever a method takes a `Version`.
    """

    def publish(
        self,
        model: Model,
        *,
        step: int,
        dtype: Any = None,
        rewind: bool = False,
        force: bool = False,
        group: Any = None,
        adapter: bool = False,
    ) -> Version:
        """Makes a module or a state dict the current version. With `torch.distributed`, all ranks call it.

        Each rank writes its own slices. Ranks that differ in their options, or in a slice that several have, get
        `InvalidArgumentError`. The client's first publish fences the model's earlier trainer, whose next one raises
        `ConflictError`.

        Options:
            step: the version's step. One below that of the current version raises `ConflictError`.
            dtype: the type to which floating-point tensors are cast, except for scales, types of 8 bits, and tensors
                that the model keeps in float32.
            rewind: allows a lower step, which moves the servers back.
            force: allows elements that are not finite, a model without elements, and names or shapes that the servers
                of the current version cannot take.
            group: the process group of the ranks; by default all.
            adapter: publishes only the active adapter of a model of PEFT.
        """
        call = Call("publish", self._url(), step, dtype, rewind, force, adapter)
        return Version(**self._own_publisher().publish(self._native, model, call, group))

    def publish_async(
        self,
        model: Model,
        *,
        step: int,
        dtype: Any = None,
        rewind: bool = False,
        force: bool = False,
        group: Any = None,
        adapter: bool = False,
    ) -> Future[Version]:
        """Like `publish`, but returns once this rank has a copy of its slices in host memory. A thread sends them.

        The trainer may then change its weights, and run its own collectives. The next publish first waits for this
        one, and so do `Client.close` and the end of the program. A failure is logged, and raised by the future.
        """
        publisher, url = self._own_publisher(), self._url()
        send = publisher.snapshot(
            self._native, model, Call("publish_async", url, step, dtype, rewind, force, adapter), group
        )
        publisher.background = self._link.in_background(
            f"The publish of step {step} to {url}", lambda: Version(**send())
        )
        return publisher.background

    def _url(self) -> str:
        return "quarry://{}/{}".format(*self._names)

    def _own_publisher(self) -> "Publisher":
        from .publisher import Publisher

        self._publisher = self._publisher or Publisher()
        return self._publisher

    def wait(self, after: Version | int | str | None = None, *, timeout: float = _WAIT_SECONDS) -> HeldVersion:
        """Holds the version that the handle follows, once that is not `after`. Raises `DeadlineError` if none comes."""
        return _held(self._native.wait(_id(after), timeout).wait())

    def open(self, version: Version | int | str) -> HeldVersion:
        """Holds one of the kept versions, or raises `VersionNotFoundError`."""
        return _held(self._native.open(_name(version)).wait())

    wait_until_served = blocking(wait_until_served)
    versions = blocking(versions)
    servers = blocking(servers)
    activate = blocking(activate)
    tag = blocking(tag)
    untag = blocking(untag)
    tags = blocking(tags)
    report = blocking(report)


class AsyncWeights(_Base):
    """`Weights` for asyncio. It has no `publish`, because the ranks' collectives belong on the trainer's own thread."""

    async def wait(
        self, after: Version | int | str | None = None, *, timeout: float = _WAIT_SECONDS
    ) -> AsyncHeldVersion:
        """See `Weights.wait`."""
        hold = await run(self._native.wait(_id(after), timeout))
        return AsyncHeldVersion(**hold.version(), _hold=hold)

    async def open(self, version: Version | int | str) -> AsyncHeldVersion:
        """See `Weights.open`."""
        hold = await run(self._native.open(_name(version)))
        return AsyncHeldVersion(**hold.version(), _hold=hold)

    wait_until_served = awaitable(wait_until_served)
    versions = awaitable(versions)
    servers = awaitable(servers)
    activate = awaitable(activate)
    tag = awaitable(tag)
    untag = awaitable(untag)
    tags = awaitable(tags)
    report = awaitable(report)


def _name(version: Version | int | str) -> str:
    return version.id if isinstance(version, Version) else str(version)


def _id(version: Version | int | str | None) -> str | None:
    return None if version is None else _name(version)


def _held(hold: _native.Hold) -> HeldVersion:
    return HeldVersion(**hold.version(), _hold=hold)
