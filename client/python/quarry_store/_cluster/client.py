"""Connections and namespace management.

`Client` blocks, and `AsyncClient` has the same methods for asyncio. Both wrap the native client, which a `Link` opens
once in each process.
"""

from typing import Self, Unpack

from .. import _native
from .._core.buffers import Data, shared
from .._core.calls import complete, complete_async, run
from .._core.link import Link, open_connection
from .._core.settings import Location, Options, Settings, resolve
from .._core.stats import Stats
from .._namespace import AsyncNamespace, Namespace
from .._objects.handles import AsyncObjects, Objects, create_objects
from .._objects.options import NamespaceChange, ObjectsOptions, check_min_copies, in_seconds
from .._weights.handle import AsyncWeights, Weights


class _Base:
    def __init__(self, native: _native.Client, settings: Settings) -> None:
        self._link = Link(settings, native)

    @property
    def _native(self) -> _native.Client:
        return self._link.client()

    def register(self, buffer: Data) -> None:
        """Registers memory with the fabric, and keeps it alive until `close`.

        Reads into other memory register it each time, which costs microseconds over TCP and milliseconds with a NIC.
        A NIC pins the memory before this returns, which takes longer for more memory.
        """
        self._native.register(shared(buffer)).wait()

    def stats(self) -> Stats:
        """Returns the counters of this process's connection, without a call to the cluster."""
        native = self._link.existing()
        return Stats(**native.stats()) if native else Stats({}, 0, 0, 0, 0, 0, 0)


class Client(_Base):
    """A connection to a cluster. Threads may share it; after a fork or pickling it connects again.

    `connect` returns one, and a `with` block closes it.
    """

    def namespace(self, name: str, *, timeout: float | None = None) -> Namespace:
        """Opens a namespace of values, or raises `NamespaceNotFoundError`."""
        return Namespace(self._native.namespace(name, timeout).wait(), self._link)

    def create_namespace(
        self,
        name: str,
        *,
        durable: bool = False,
        memory: bool = False,
        copies: int | None = None,
        min_copies: int | None = None,
        quota_bytes: int | None = None,
        exist_ok: bool = False,
        timeout: float | None = None,
    ) -> Namespace:
        """Creates a namespace of values, which needs admin credentials. A taken name raises `AlreadyExistsError`.

        Options:
            durable: keeps the values on disk. Otherwise they live only in memory, and may be evicted.
            memory: keeps the values only in memory, but never evicts them. It needs `quota_bytes`.
            copies: the number of data nodes that hold each value, 1 to 3; by default 2.
            min_copies: the copies that a put needs; by default two, or one if `copies` is 1.
            quota_bytes: the limit of the namespace's bytes, all copies counted; by default none.
            exist_ok: opens an existing namespace, if it has the same class and each setting that you give.
        """
        spec = _spec(name, durable, memory, copies, min_copies, quota_bytes)
        return Namespace(self._native.create_namespace(spec, exist_ok, timeout).wait(), self._link)

    def objects(self, name: str, *, timeout: float | None = None) -> Objects:
        """Opens a namespace of objects, or raises `NamespaceNotFoundError`."""
        return Objects(self._native.objects(name, timeout).wait(), self._link)

    def create_objects(
        self, name: str, *, exist_ok: bool = False, timeout: float | None = None, **settings: Unpack[ObjectsOptions]
    ) -> Objects:
        """Creates a namespace of objects, which needs admin credentials. A taken name raises `AlreadyExistsError`.

        `exist_ok` opens an existing namespace instead, if it has each setting that you give.

        Settings:
            origin: `s3://BUCKET`, `az://ACCOUNT/CONTAINER` or `folder://NAME`, each with an optional `/PREFIX`; `None`
                for no origin. By default the folder with the namespace's name. If that has objects, the call raises
                `InvalidArgumentError`; name the folder to attach them.
            copies, min_copies, quota_bytes: as in `create_namespace`.
            upload, ttl: for each `Objects.put` that omits them; by default "auto" with an origin, and no TTL.
            upload_rate: the limit of the bytes per second that one node uploads; by default none.
            upload_parts: the parts that one node uploads at once; by default 16.
            revalidate_after: the seconds for which a node relies on the origin's metadata; by default 5.
            overwrite: lets a put replace an existing object; by default an object is created once.
        """
        return Objects(complete(create_objects(self._native, name, settings, exist_ok, timeout)), self._link)

    def weights(self, namespace: str, model: str, *, timeout: float | None = None) -> Weights:
        """Opens a model in a namespace of the class `memory` or `durable`. It need not have a version yet."""
        return Weights(self._native.weights(namespace, model, timeout).wait(), self._link, namespace, model)

    def namespaces(self, *, timeout: float | None = None) -> list[str]:
        """Returns the names of all namespaces, sorted."""
        return self._native.namespaces(timeout).wait()

    def set_namespace(self, name: str, *, timeout: float | None = None, **settings: Unpack[NamespaceChange]) -> None:
        """Changes the given settings, which needs admin credentials. `None` removes a quota, TTL or rate.

        All but `quota_bytes` need a namespace of objects. `upload` and `ttl` apply to later puts.
        """
        self._native.set_namespace(name, in_seconds(settings), timeout).wait()

    def clear_namespace(self, name: str, *, drop_unuploaded: bool = False, timeout: float | None = None) -> int:
        """Drops all values or objects from the cluster and returns their number, which needs admin credentials.

        The origin keeps its objects. Objects that it lacks raise `ConflictError`, unless `drop_unuploaded` is set.
        """
        return self._native.clear_namespace(name, drop_unuploaded, timeout).wait()

    def delete_namespace(
        self, name: str, *, drop_unuploaded: bool = False, abandon_origin: bool = False, timeout: float | None = None
    ) -> None:
        """Like `clear_namespace`, and frees the name. Open handles then raise `NamespaceNotFoundError`.

        It waits until earlier deletes and aborted uploads are settled in the origin, unless `abandon_origin` is set.
        """
        self._native.delete_namespace(name, drop_unuploaded, abandon_origin, timeout).wait()

    def close(self) -> None:
        """Returns unused memory to the cluster and disconnects, within 2 seconds. Values stay valid.

        It first waits for a running `Weights.publish_async`.
        """
        self._link.finish_background()
        if closing := self._link.close():
            closing.wait()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()


class AsyncClient(_Base):
    """`Client` for asyncio, from `connect_async`. Its namespaces are async too. It is not tied to one event loop."""

    async def namespace(self, name: str, *, timeout: float | None = None) -> AsyncNamespace:
        """See `Client.namespace`."""
        return AsyncNamespace(await run(self._native.namespace(name, timeout)), self._link)

    async def create_namespace(
        self,
        name: str,
        *,
        durable: bool = False,
        memory: bool = False,
        copies: int | None = None,
        min_copies: int | None = None,
        quota_bytes: int | None = None,
        exist_ok: bool = False,
        timeout: float | None = None,
    ) -> AsyncNamespace:
        """See `Client.create_namespace`."""
        spec = _spec(name, durable, memory, copies, min_copies, quota_bytes)
        return AsyncNamespace(await run(self._native.create_namespace(spec, exist_ok, timeout)), self._link)

    async def objects(self, name: str, *, timeout: float | None = None) -> AsyncObjects:
        """See `Client.objects`."""
        return AsyncObjects(await run(self._native.objects(name, timeout)), self._link)

    async def weights(self, namespace: str, model: str, *, timeout: float | None = None) -> AsyncWeights:
        """See `Client.weights`."""
        return AsyncWeights(await run(self._native.weights(namespace, model, timeout)), self._link, namespace, model)

    async def create_objects(
        self, name: str, *, exist_ok: bool = False, timeout: float | None = None, **settings: Unpack[ObjectsOptions]
    ) -> AsyncObjects:
        """See `Client.create_objects`."""
        native = await complete_async(create_objects(self._native, name, settings, exist_ok, timeout))
        return AsyncObjects(native, self._link)

    async def namespaces(self, *, timeout: float | None = None) -> list[str]:
        """See `Client.namespaces`."""
        return await run(self._native.namespaces(timeout))

    async def set_namespace(
        self, name: str, *, timeout: float | None = None, **settings: Unpack[NamespaceChange]
    ) -> None:
        """See `Client.set_namespace`."""
        await run(self._native.set_namespace(name, in_seconds(settings), timeout))

    async def clear_namespace(self, name: str, *, drop_unuploaded: bool = False, timeout: float | None = None) -> int:
        """See `Client.clear_namespace`."""
        return await run(self._native.clear_namespace(name, drop_unuploaded, timeout))

    async def delete_namespace(
        self, name: str, *, drop_unuploaded: bool = False, abandon_origin: bool = False, timeout: float | None = None
    ) -> None:
        """See `Client.delete_namespace`."""
        await run(self._native.delete_namespace(name, drop_unuploaded, abandon_origin, timeout))

    async def close(self) -> None:
        """See `Client.close`."""
        if closing := self._link.close():
            await run(closing)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self.close()


def connect(cluster: Location | None = None, **options: Unpack[Options]) -> Client:
    """Connects through a cluster file or a `quarry://` URL, by default `$QUARRY_CLUSTER`.

    A missing or unusable cluster file or PEM file raises `ConfigurationError`.

    Options:
        credentials: a PEM file in place of the one that `cluster` names; by default `$QUARRY_CREDENTIALS`.
        timeout: seconds for each call that has no `timeout` of its own; by default 10.
        window_bytes: the limit of bytes in flight per direction; by default 128 MiB, and at least 64 MiB.
        provider, fabric_bind: the libfabric provider and the local IP address; by default both are detected.
        congestion_control: the fabric's TCP algorithm; by default `$QUARRY_CONGESTION_CONTROL`, then the host's.
        host, zone: where this process runs, to read the nearest copy; by default `$QUARRY_HOST` and `$QUARRY_ZONE`.
        placement: `"host"` puts a value's first copy on `host`; by default `$QUARRY_PLACEMENT`, then `"spread"`.
    """
    settings = resolve(cluster, **options)
    return Client(open_connection(settings).wait(), settings)


async def connect_async(cluster: Location | None = None, **options: Unpack[Options]) -> AsyncClient:
    """`connect` for asyncio."""
    settings = resolve(cluster, **options)
    return AsyncClient(await run(open_connection(settings)), settings)


def _spec(
    name: str, durable: bool, memory: bool, copies: int | None, min_copies: int | None, quota_bytes: int | None
) -> dict[str, object]:
    """The settings of a namespace of values, in the form that the native client reads."""
    check_min_copies(min_copies)
    classes = {"durable": durable, "memory": memory}
    return {"name": name, **classes, "copies": copies, "min_copies": min_copies, "quota_bytes": quota_bytes}
