"""The callers of a cell. Each has a client of its own with default settings, and several share a process."""

import http.client
import importlib
import logging
import random
import socket
import threading
import time
from contextlib import closing
from functools import cache

from fleet.clients import enter
from fleet.cluster import BLOCKS, CLUSTER_FILE, CREDENTIALS, DURABLE, MODELS, OBJECTS
from fleet.figures import Call
from fleet.options import MIB
from harness.waits import TIMEOUT

from .cell import CALL_VALUES, IN_MEMORY, READS, VALUE_BYTES, Cell, Operation
from .rig import GATEWAY_SOCKET, connect

# The default of the AWS SDKs.
S3_SILENCE_SECONDS = 60
# This prime is no divisor of a page, so a misplaced page has wrong bytes.
PATTERN_BYTES = 1_000_003


def key_of(number: int) -> str:
    return f"rank{number}"


def content(number: int, size: int) -> memoryview:
    return _pattern(size)[number % PATTERN_BYTES :][:size]


@cache
def _pattern(size: int) -> memoryview:
    return memoryview(random.Random(0).randbytes(PATTERN_BYTES) * (size // PATTERN_BYTES + 2))


def fill_journals(numbers: range, size: int, namespace: str = OBJECTS) -> None:
    """Saves the objects of these calls."""
    with connect() as client:
        objects = client.objects(namespace)
        for number in numbers:
            objects.put(key_of(number), content(number, size), timeout=TIMEOUT)


def fill_memory(cell: Cell) -> None:
    """Writes what all callers of the cell read."""
    operation: Operation = "publish" if cell.workload.operation == "follow" else "put"
    call = Caller(operation, cell.call_bytes, cell=cell).call(0)
    assert all(call.done), call.error


class Caller:
    def __init__(self, operation: Operation, size: int, namespace: str = OBJECTS, cell: Cell | None = None) -> None:
        """The operations in memory need the `cell`."""
        from quarry_store.blocks import BlockClient

        self.operation, self.size, self.cell = operation, size, cell
        self.target = bytearray(size if operation in READS else 0)
        match self.operation:
            case "save" | "load":
                self.objects = connect().objects(namespace)
            case "durable put" | "cache put":
                self.values = connect().namespace(DURABLE if self.operation == "durable put" else BLOCKS)
            case "block store":
                self.blocks = BlockClient(CLUSTER_FILE, credentials=CREDENTIALS)
            case "publish" | "follow":
                importlib.import_module("torch")
                self.client = connect()
            case "put" | "get":
                self.values = connect().namespace(MODELS)

    def call(self, number: int) -> Call:
        from quarry_store import BatchError, QuarryError

        began = time.monotonic()
        if self.operation in IN_MEMORY and self.target:
            number = 0
        try:
            done, error = self._transfer(key_of(number), content(number, self.size))
        except BatchError as batch:
            done = [not isinstance(it, Exception) for it in batch.results]
            error = repr(batch.results[done.index(False)])
        except (QuarryError, OSError, http.client.HTTPException) as failure:
            done, error = [False], repr(failure)
        return Call(time.monotonic() - began, done, error)

    def _transfer(self, key: str, data: memoryview) -> tuple[list[bool], str]:
        values = {f"{key}/{at}": data[at * VALUE_BYTES :][:VALUE_BYTES] for at in range(CALL_VALUES)}
        match self.operation:
            case "save":
                self.objects.put(key, data)
            case "load":
                self.objects.get_into(key, self.target)
            case "S3 put":
                self._request("PUT", key, data)
            case "S3 get":
                self._request("GET", key, None)
            case "durable put" | "cache put":
                self.values.put_many(values)
            case "block store":
                outcome = self.blocks.store(list(values), list(values.values())).wait()
                return list(outcome.ok), repr(outcome.error)
            case "publish" | "follow":
                self._transfer_model(key, data)
            case "put" | "get":
                self._transfer_batch(key, data)

        if self.target and self.target != data:
            return [False], "the loaded bytes differ from the saved ones"
        return [True], ""

    def _transfer_model(self, name: str, data: memoryview) -> None:
        import torch

        weights = self.client.weights(MODELS, name)
        if self.target:
            with weights.wait() as version:
                version.read_into({"w": torch.frombuffer(self.target, dtype=torch.uint8)})
        else:
            weights.publish({"w": torch.frombuffer(bytearray(data), dtype=torch.uint8)}, step=1)

    def _transfer_batch(self, key: str, data: memoryview) -> None:
        assert self.cell
        size, whole = self.cell.value_mib * MIB, memoryview(self.target) if self.target else data
        values = {f"{key}/{at}": whole[at : at + size] for at in range(0, len(whole), size)}
        if self.target:
            self.values.get_into_many(values, timeout=self.cell.patience)
        else:
            self.values.put_many(values, timeout=self.cell.patience)

    def _request(self, method: str, key: str, body: memoryview | None) -> None:
        with closing(http.client.HTTPConnection("quarry")) as connection:
            connection.sock = socket.socket(socket.AF_UNIX)
            connection.sock.connect(GATEWAY_SOCKET)
            connection.sock.settimeout(S3_SILENCE_SECONDS)

            # The timeout applies to each piece.
            length = len(body) if body else 0
            pieces = [body[at : at + VALUE_BYTES] for at in range(0, length, VALUE_BYTES)] if body else None
            connection.request(method, f"/{OBJECTS}/{key}", pieces, {"Content-Length": str(length)})

            reply = connection.getresponse()
            if reply.status != 200:
                raise http.client.HTTPException(f"status {reply.status}: {reply.read().decode()}")
            if (received := reply.readinto(self.target)) < len(self.target):
                raise http.client.HTTPException(f"the body ended after {received} bytes")


# The callers of this process, by their number.
_callers: dict[int, Caller] = {}


def enter_and_log(host: int, is_verbose: bool) -> None:
    enter(host)
    logging.basicConfig(level=logging.DEBUG if is_verbose else logging.WARNING, format="%(asctime)s %(message)s")


def start(cell: Cell, host: int, numbers: range, is_verbose: bool) -> None:
    enter_and_log(host, is_verbose)
    _pattern(cell.call_bytes)
    _callers.update({number: Caller(cell.workload.operation, cell.call_bytes, cell=cell) for number in numbers})


def offer(cell: Cell, began: float) -> list[Call]:
    """Makes the calls of this process's callers, each on a thread of its own."""
    numbers = [number for number in range(cell.calls) if number % cell.callers in _callers]
    calls = {it: Call(cell.patience - it * cell.period, [False], "still running when the cell ended") for it in numbers}

    def call(number: int) -> None:
        calls[number] = _callers[number % cell.callers].call(number)

    threads = {number: threading.Thread(target=call, args=[number], daemon=True) for number in numbers}
    for number, thread in threads.items():
        time.sleep(max(0, began + number * cell.period - time.monotonic()))
        thread.start()
    for thread in threads.values():
        thread.join(max(0, began + cell.patience - time.monotonic()))
    return list(calls.values())
