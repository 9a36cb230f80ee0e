"""The client of each store. A client lives in a process of its own on its host, where `start` creates it."""

import ctypes
import mmap
import os
import socket
import struct
import threading
import time
from abc import ABC, abstractmethod
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import ClassVar

from harness.mooncake import join_mooncake

from .cluster import BLOCKS, CLUSTER_FILE, CREDENTIALS, OBJECTS
from .figures import Call
from .network import FIRST_NODE, METAS, PORT, ipv4
from .options import MIB, WRITES, Options, Verb

POOL_BYTES = 512 * MIB
# Whether each key succeeded, and an error.
Outcome = tuple[list[bool], object]


@dataclass(frozen=True)
class Placement:
    host: int
    # With a store other than Quarry, a data node is a client that lends memory.
    lent_mib: int = 0
    states_host: bool = False


class Client(ABC):
    here: ClassVar["Client"]

    def __init__(self, options: Options, placement: Placement) -> None:
        self.options = options
        self.pool = memoryview(mmap.mmap(-1, POOL_BYTES, mmap.MAP_PRIVATE))
        self.base = ctypes.addressof(ctypes.c_char.from_buffer(self.pool))
        self.connect(placement)

    @abstractmethod
    def connect(self, placement: Placement) -> None: ...

    @abstractmethod
    def call(self, verb: Verb, keys: list[str], size: int) -> Outcome: ...

    def rows(self, count: int, size: int) -> list[memoryview]:
        return [self.pool[at * size : (at + 1) * size] for at in range(count)]


class Quarry(Client):
    def connect(self, placement: Placement) -> None:
        import quarry_store

        client = quarry_store.connect(CLUSTER_FILE, credentials=CREDENTIALS, timeout=self.options.timeout)
        self.objects, self.blocks = client.objects(OBJECTS), client.namespace(BLOCKS)
        self.blocks.put(f"warm-up {os.getpid()}", b".")

    def call(self, verb: Verb, keys: list[str], size: int) -> Outcome:
        from quarry_store import BatchError, QuarryError

        pairs = list(zip(keys, self.rows(len(keys), size), strict=True))
        try:
            match verb:
                case "put":
                    return [it is not None for it in self.blocks.put_many(pairs)], None
                case "get":
                    return [it is not None for it in self.blocks.get_into_many(pairs, fresh=False)], None
                case "save":
                    return [self.objects.put(key, row) is not None for key, row in pairs], None
                case "load":
                    return [self.objects.get_into(key, row) is not None for key, row in pairs], None
        except BatchError as error:
            return [not isinstance(it, Exception | None) for it in error.results], error
        except QuarryError as error:
            return [False] * len(keys), error


class Engine(Client):
    """Quarry's client for inference engines, with its time budget and its breakers."""

    def connect(self, placement: Placement) -> None:
        from quarry_store.blocks import BlockClient

        self.blocks = BlockClient(CLUSTER_FILE, credentials=CREDENTIALS, budget=self.options.budget, lease_hits=True)

    def call(self, verb: Verb, keys: list[str], size: int) -> Outcome:
        rows = self.rows(len(keys), size)
        outcome = (self.blocks.store(keys, rows) if verb == "put" else self.blocks.load(keys, rows)).wait()
        return list(outcome.ok), outcome.error


class Mooncake(Client):
    """Uses Mooncake's batched zero-copy calls on registered memory."""

    def connect(self, placement: Placement) -> None:
        master = f"{ipv4(METAS[0])}:{PORT}"
        self.store = join_mooncake(master, placement.lent_mib * MIB, buffer_bytes=MIB, ip=ipv4(placement.host))
        from mooncake.store import ReplicateConfig

        self.config = ReplicateConfig()
        self.config.replica_num = self.options.copies
        assert self.store.register_buffer(self.base, len(self.pool)) == 0

    def call(self, verb: Verb, keys: list[str], size: int) -> Outcome:
        batch = keys, [self.base + at * size for at in range(len(keys))], [size] * len(keys)
        codes = self.store.batch_put_from(*batch, self.config) if verb == "put" else self.store.batch_get_into(*batch)
        return [code >= 0 for code in codes], min(*codes, 0)


class Sockets(Client):
    """The control. It deals the bytes of each call evenly over the first `--nodes` nodes, and stores nothing."""

    # The bytes that follow, and the bytes of the reply.
    HEADER = struct.Struct("<QQ")

    def connect(self, placement: Placement) -> None:
        if placement.lent_mib:
            threading.Thread(target=self.accept, args=[socket.create_server((ipv4(placement.host), PORT))]).start()
            return
        self.peers = [socket.create_connection((ipv4(FIRST_NODE + at), PORT)) for at in range(self.options.nodes)]
        for peer in self.peers:
            peer.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.threads = ThreadPoolExecutor(len(self.peers))

    def accept(self, server: socket.socket) -> None:
        while True:
            threading.Thread(target=self.serve, args=[server.accept()[0]]).start()

    def serve(self, peer: socket.socket) -> None:
        peer.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while header := peer.recv(self.HEADER.size, socket.MSG_WAITALL):
            up, down = self.HEADER.unpack(header)
            peer.recv_into(self.pool, up, socket.MSG_WAITALL)
            peer.sendall(self.pool[:down])

    def call(self, verb: Verb, keys: list[str], size: int) -> Outcome:
        share = len(keys) * size * self.options.copies_moved(verb) // len(self.peers)
        up, down = (share, 1) if verb in WRITES else (1, share)

        def exchange(peer: socket.socket) -> bool:
            peer.sendmsg([self.HEADER.pack(up, down), self.pool[:up]])
            return peer.recv_into(self.pool, down, socket.MSG_WAITALL) == down

        return [all(self.threads.map(exchange, self.peers))] * len(keys), None


STORES: dict[str, type[Client]] = {"quarry": Quarry, "engine": Engine, "mooncake": Mooncake, "sockets": Sockets}


def enter(host: int) -> None:
    """Moves this process to a host, in a session of its own like the servers."""
    with open(f"/run/netns/h{host}") as namespace, open(f"{host}.log", "a") as log:
        assert ctypes.CDLL(None).setns(namespace.fileno(), 0) == 0
        os.dup2(log.fileno(), 2)
    os.setsid()


def start(options: Options, placement: Placement) -> None:
    enter(placement.host)
    if placement.states_host:
        os.environ["QUARRY_HOST"] = f"h{placement.host}"
    Client.here = STORES[options.store](options, placement)


def touch(size: int) -> None:
    """Faults in the start of the pool, so that no call is charged for it."""
    if size > POOL_BYTES:
        raise ValueError(f"a call of {size} bytes exceeds the client's pool of {POOL_BYTES}")
    ctypes.memset(Client.here.base, 1, size)


def work(verb: Verb, batches: list[list[str]], period: float) -> list[Call]:
    """Makes a call for each batch of keys, at most one per `period`."""
    calls, size = [], Client.here.options.size(verb)
    for keys in batches:
        began = time.monotonic()
        done, error = Client.here.call(verb, keys, size)
        calls.append(Call(time.monotonic() - began, done, str(error or "")))
        time.sleep(max(0, period - calls[-1].seconds))
    return calls
