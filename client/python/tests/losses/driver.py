"""Plays a history on a cluster, and asks the oracle after each step."""

import time
import warnings
from collections.abc import Iterator
from contextlib import closing, contextmanager, nullcontext
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Literal
from unittest import mock

import pytest
from botocore.exceptions import ClientError
from torch.distributed.checkpoint import CheckpointException

import quarry_store as qs
from gateway.s3_rig import ISOLATED
from losses.actions import Action, Resume, Wait, data_of
from losses.draws import History
from losses.oracle import ARRIVING, Finding, Intent, Oracle
from losses.world import TIMEOUT, TTL, CommandError, Site, World, place_of
from quarry_store._checkpoints.by_url import _rules

_REFUSALS = (qs.QuarryError, OSError, CommandError, ClientError, CheckpointException)


@dataclass(frozen=True)
class Outcome:
    action: Action
    kind: Literal["done", "warned", "refused"]
    message: str = ""
    result: Any = None


@contextmanager
def local_cluster(scratch: Path) -> Iterator[tuple[Any, ...]]:
    """Yields the arguments of `Site`. The outages would disturb the cluster that other tests share."""
    with pytest.MonkeyPatch.context() as patch:
        for name, value in ISOLATED.items():
            patch.setenv(name, value)
        patch.delenv("QUARRY_CREDENTIALS", raising=False)
        with qs.up(memory="1GiB", gateway=True) as cluster:
            yield cluster.file, cluster.origin_folder, cluster.gateway, scratch


def play(site: Site, history: History, title: str = "") -> list[Outcome]:
    """Raises a `Finding` with the steps so far, as code for a regression test."""
    with closing(World(site, history.a, history.b)) as world:
        driver = _Driver(world)
        for index, action in enumerate([*history.actions, Wait()]):
            try:
                driver.step(action, data_of(index))
            except Exception as error:
                lines = [f"    {it.action},  # {it.kind} {it.message[:300]}".rstrip() for it in driver.outcomes]
                if len(lines) == index:
                    lines.append(f"    {action},")
                cause = str(error) if isinstance(error, Finding) else repr(error)
                report = [cause, title, f"History({history.a}, {history.b}, [", *lines, "])"]
                raise Finding("\n".join(report)) from error
        return driver.outcomes


class _Driver:
    def __init__(self, world: World) -> None:
        self._world, self._oracle = world, Oracle(world)
        self.outcomes: list[Outcome] = []
        self._refused: set[str] = set()
        """The runs that did not resume after the last step."""

    def step(self, action: Action, data: bytes) -> None:
        if isinstance(action, Wait):
            self._wait()
        resolved = action.with_shard_names(self._oracle.now)
        intent, began = resolved.intent(self._oracle.now, data), time.monotonic()
        outcome = replace(self._call(resolved, intent), action=action)
        self.outcomes.append(outcome)
        files = self._world.read()
        self._oracle.check(intent, files, outcome.kind == "done", time.monotonic() - began)
        if action.meets_outage and outcome.kind != "done":
            self._oracle.note_timeout(intent)
        if isinstance(action, Resume):
            self._check_resume(outcome)
        self._resume_all(is_guarded=outcome.kind == "done" and not intent.is_by_name)

    def _resume_all(self, is_guarded: bool) -> None:
        """Whole bytes are not enough: a trainer must also get them."""
        runs = {it.run for it in self._oracle.lasting(self._oracle.now) if place_of(it.run) != "disk"}
        refused = set()
        for run in sorted(runs):
            outcome = self._call(Resume("python", run), Intent())
            self._check_resume(outcome)
            if outcome.kind == "refused":
                refused.add(run)
                if is_guarded and run not in self._refused and self._oracle.must_resume(run):
                    raise Finding(f"rule 3: {run} has a whole checkpoint, and does not resume: {outcome.message}")
        self._refused = refused

    def _call(self, action: Action, intent: Intent) -> Outcome:
        with warnings.catch_warnings(record=True) as caught, self._world.outage() if action.outage else nullcontext():
            warnings.simplefilter("always")
            try:
                # The model takes a delete in the background for one of the next step.
                with mock.patch.object(_rules, "FOREGROUND_WAIT", TIMEOUT):
                    result = action.perform(self._world, intent)
            except _REFUSALS as error:
                cause = error.failures[0][0] if isinstance(error, CheckpointException) else error
                return Outcome(action, "refused", " ".join(f"{type(cause).__name__}: {cause}".split()))
        # Torch's own warnings, which are of other classes, say nothing about the work.
        messages = " ".join(str(it.message) for it in caught if issubclass(it.category, RuntimeWarning))
        return Outcome(action, "warned" if messages else "done", " ".join(messages.split()), result)

    def _check_resume(self, outcome: Outcome) -> None:
        if outcome.kind != "refused":
            self._oracle.check_resume(outcome.action.run, *outcome.result, outcome.kind == "done")

    def _look(self) -> None:
        self._oracle.check(Intent(), self._world.read(), True, 0)

    def _arriving(self) -> list[str]:
        files = self._oracle.now.files
        return [path for path, it in files.items() if it.state in ARRIVING and self._oracle.is_certain(path)]

    def _wait(self) -> None:
        if any(it.has_ttl for it in self._oracle.now.files.values()):
            time.sleep(TTL)
        deadline = time.monotonic() + TIMEOUT
        while due := self._arriving():
            if time.monotonic() > deadline:
                raise Finding(f"rule 2: these uploads do not arrive: {due}")
            time.sleep(0.3)
            self._look()
