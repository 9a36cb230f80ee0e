"""The teams. Each has its own credentials and namespaces, and stays within quotas that the data nodes can hold."""

import time
from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass
from random import Random
from threading import Event

import quarry_store
from fleet.cluster import AS_ADMIN, CLUSTER_FILE
from fleet.sandbox import retry, sh
from quarry_store import BatchError, Client, Pin, QuarryError

OBJECTS = "--class objects --upload manual"
# A greedy team tries again soon, but leaves a small machine some processor time.
REFUSAL_PAUSE_SECONDS = 0.5
PINS_HELD = 200
MODEST_KEYS, MODEST_PAUSE_SECONDS = 32, 0.25
# Long enough for an election on a machine that the greedy teams saturate.
MODEST_TIMEOUT_SECONDS = 30


def _enrol(team: str, namespaces: dict[str, str]) -> None:
    """Creates the team's credentials, and its namespaces with their options."""
    for name, options in namespaces.items():
        retry(f"{AS_ADMIN} quarry namespace create {name} {options}")
    allowed = " ".join(f"--namespace {name}" for name in namespaces)
    sh(f"quarry keys client --root root.key --role writer --name {team} --out {team}.pem {allowed}")


@dataclass(frozen=True)
class Habit:
    options: str
    """Those of the team's namespace."""
    step: Callable[["GreedyTeam"], object]
    pause_seconds: float = 0


class GreedyTeam:
    """Repeats one step as fast as it can. Any of its calls may fail."""

    def __init__(self, name: str, seed: int) -> None:
        self.name, self._habit, self._random = name, HABITS[name], Random(f"{seed} {name}")
        _enrol(name, {name: f"--copies 1 {self._habit.options}"})
        self._client = self._connect()
        self._pins: deque[Pin] = deque()

        self.steps = 0
        self.budget_refusals = 0
        self.errors: Counter[str] = Counter()
        self.last_error = ""

    def run(self, ended: Event) -> None:
        while not ended.wait(self._habit.pause_seconds):
            try:
                self._habit.step(self)
                self.steps += 1
            except QuarryError as error:
                cause = error.errors[0] if isinstance(error, BatchError) else error
                self.errors[type(cause).__name__] += 1
                self.last_error = str(cause)
                if "metadata" in self.last_error:
                    self.budget_refusals += 1
                ended.wait(REFUSAL_PAUSE_SECONDS)

    def put_values(self, count: int, key_bytes: int) -> list[str]:
        items = self._items(count, key_bytes)
        self._client.namespace(self.name).put_many(items)
        return list(items)

    def pin_values(self) -> None:
        if len(self._pins) == PINS_HELD:
            self._pins.popleft().release()
        self._pins.append(self._client.namespace(self.name).pin(self.put_values(200, key_bytes=64)))

    def put_objects(self) -> None:
        self._client.objects(self.name).put_many(self._items(50, key_bytes=200))

    def abandon_upload(self) -> None:
        [(key, part)] = self._items(1, key_bytes=200).items()
        self._client.objects(self.name).begin_multipart(key).put_part(1, part)

    def put_as_new_client(self) -> None:
        with self._connect() as client:
            client.namespace(self.name).put_many(self._items(4, key_bytes=64))

    def _connect(self) -> Client:
        return quarry_store.connect(CLUSTER_FILE, credentials=f"{self.name}.pem")

    def _items(self, count_max: int, key_bytes: int) -> dict[str, bytes]:
        count = self._random.randint((count_max + 1) // 2, count_max)
        return {self._random.randbytes(key_bytes // 2).hex(): self._random.randbytes(8) for _ in range(count)}


HABITS = {
    "small-values": Habit("--quota 512MiB", lambda team: team.put_values(1000, key_bytes=16)),
    "long-keys": Habit("--quota 512MiB", lambda team: team.put_values(1000, key_bytes=500)),
    "cache-churn": Habit("--quota 16MiB", lambda team: team.put_values(1000, key_bytes=250)),
    "durable-values": Habit("--quota 256MiB --class durable", lambda team: team.put_values(500, key_bytes=250)),
    "pins": Habit("--quota 128MiB", GreedyTeam.pin_values, pause_seconds=0.1),
    "objects": Habit(f"--quota 128MiB {OBJECTS}", GreedyTeam.put_objects),
    "left-uploads": Habit(f"--quota 128MiB {OBJECTS}", GreedyTeam.abandon_upload, pause_seconds=0.02),
    "client-churn": Habit("--quota 128MiB", GreedyTeam.put_as_new_client, pause_seconds=0.25),
}


class ModestTeam:
    """Keeps a few values and objects. Each of its calls must succeed, and return what the team has stored."""

    def __init__(self, seed: int) -> None:
        _enrol("modest", {"modest-cache": "", "modest-durable": "--class durable", "modest-objects": OBJECTS})
        client = quarry_store.connect(CLUSTER_FILE, credentials="modest.pem", timeout=MODEST_TIMEOUT_SECONDS)
        self._cache, self._durable = client.namespace("modest-cache"), client.namespace("modest-durable")
        self._objects = client.objects("modest-objects")
        self._random = Random(seed)
        self._stored: dict[str, bytes] = {}
        self.round_seconds: list[float] = []

    def run(self, ended: Event) -> None:
        while not ended.wait(MODEST_PAUSE_SECONDS):
            began = time.monotonic()
            self.do_round()
            self.round_seconds.append(time.monotonic() - began)

    def do_round(self) -> None:
        key, value = str(self._random.randrange(MODEST_KEYS)), self._random.randbytes(1000)
        self._cache.put(key, value, replace=True)
        with self._cache.pin(key):
            found = self._cache.get(key, fresh=True)
            assert bytes(found or b"") == value, f"the cache has lost the new value {key}"

        self._durable.put(key, value, replace=True)
        self._stored[key] = value
        durable = self._durable.get_many(self._stored, fresh=True)
        assert [it and bytes(it) for it in durable] == list(self._stored.values()), "a durable value is lost or wrong"

        name = self._random.randbytes(8).hex()
        self._objects.put(name, value)
        assert self._objects.get(name) == value, f"the object {name} is lost or wrong"
        self._objects.delete(name)
