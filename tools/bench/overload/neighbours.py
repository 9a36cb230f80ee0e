"""Runs one cell with two teams on a new cluster, inside the sandbox. Each team has a host and a namespace."""

import os
import signal
import time
from statistics import mean

from fleet.cluster import OBJECTS
from fleet.figures import Call
from fleet.model import SETTLE_SECONDS, idle_seconds
from fleet.network import FIRST_CLIENT
from fleet.options import MIB, OBJECT_COPIES

from .callers import fill_journals
from .hosts import Engine, Ranks
from .measure import count_errors
from .rig import Rig
from .teams import Job, TeamCell, TeamFigures

NEIGHBOUR = "neighbour"
TEAM_HOST, NEIGHBOUR_HOST = FIRST_CLIENT, FIRST_CLIENT + 1
# The neighbour fills the queues in this time.
HEAD_START_SECONDS = 4
# Short calls are repeated for this time.
SAMPLE_SECONDS = 3
RECOVERY_SECONDS = 5
REQUEST_PERIOD_SECONDS = 0.5
CRAWL_MIB_S = 1
# Checkpoints are further apart than a node's short memory of its disk's latency.
CHECKPOINT_PAUSE_SECONDS = 11


def measure_teams(cell: TeamCell, folder: str, is_verbose: bool) -> TeamFigures:
    run = Run(cell, Rig(folder), is_verbose)
    match cell.workload.scenario:
        case "transfer":
            return run.beside_transfer()
        case "engine":
            return run.engine_beside_load()
        case "killed":
            return run.after_signal(signal.SIGKILL)
        case "frozen":
            return run.after_signal(signal.SIGSTOP)
        case "disk":
            return run.with_crawling_disk()


class Run:
    def __init__(self, cell: TeamCell, rig: Rig, is_verbose: bool) -> None:
        self.cell, self.workload, self.rig, self.is_verbose = cell, cell.workload, rig, is_verbose
        self.calls: list[Call] = []
        self.began, self.idle = time.monotonic(), idle_seconds()
        rig.cluster.create_objects(NEIGHBOUR)

    def beside_transfer(self) -> TeamFigures:
        """The neighbour is due the rate of its own link, or half of the bottleneck."""
        link_mib_s = self.workload.neighbour_mib_s
        # One round of the teams that share lasts long enough.
        rounds = 2 if link_mib_s else 1
        team, neighbour = self._team(rounds=1 + 2 * rounds), self._neighbour()
        is_write = team.job.operation == "save"
        # The first round opens the connections.
        self._round(team)
        mib_s = self._slow_down(is_write)
        if link_mib_s:
            self.rig.network.shape(NEIGHBOUR_HOST, link_mib_s * MIB * 8 / 1e6)
        alone = self._mean_of_rounds(team, rounds)

        neighbour.start()
        time.sleep(HEAD_START_SECONDS)
        before, began = neighbour.moved_mib(is_write), time.monotonic()
        beside = self._mean_of_rounds(team, rounds)
        rate = (neighbour.moved_mib(is_write) - before) / (time.monotonic() - began)

        self.calls += filter(None, neighbour.wait(0))
        return self._figures(alone, beside, {"neighbour": rate / (link_mib_s or mib_s / 2)})

    def engine_beside_load(self) -> TeamFigures:
        """The load is due what the engine's hits leave of the links."""
        engine, neighbour = Engine(self.rig.network, TEAM_HOST, self.is_verbose), self._neighbour()
        mib_s = self._slow_down(is_write=False)
        alone = [_paced_request(engine, at) for at in range(round(SAMPLE_SECONDS / REQUEST_PERIOD_SECONDS))]

        before, began = engine.moved_mib(is_write=False), time.monotonic()
        neighbour.start()
        beside: list[tuple[float, float]] = []
        while not all(neighbour.wait(0)) and time.monotonic() < began + self.cell.patience:
            beside.append(_paced_request(engine, len(alone) + len(beside)))
        left_mib_s = mib_s - (engine.moved_mib(is_write=False) - before) / (time.monotonic() - began)

        job = neighbour.job
        load_mib_s = job.ranks * job.object_mib / self._finish(neighbour, 0)
        more = {"neighbour": load_mib_s / left_mib_s, "its MiB/s": load_mib_s}
        more["slowest request"] = max(seconds for _, seconds in beside)
        return self._figures(mean(hits for hits, _ in alone), mean(hits for hits, _ in beside), more)

    def after_signal(self, number: signal.Signals) -> TeamFigures:
        team, neighbour = self._team(), self._neighbour()
        self._round(team)
        self._slow_down(is_write=True)
        alone = mean(self._rounds_for(team, SAMPLE_SECONDS))

        neighbour.start()
        time.sleep(HEAD_START_SECONDS)
        os.kill(neighbour.pid, number)
        meanwhile = self._rounds_for(team, RECOVERY_SECONDS)
        beside = mean(self._rounds_for(team, SAMPLE_SECONDS))
        return self._figures(alone, beside, {"slowest before": max(meanwhile)})

    def with_crawling_disk(self) -> TeamFigures:
        team = self._team()
        self._round(team)
        self._slow_down(is_write=True)
        alone = self._round(team)

        self.rig.add_node(disk_mib_s=CRAWL_MIB_S)
        time.sleep(SETTLE_SECONDS)
        first = self._round(team)
        time.sleep(CHECKPOINT_PAUSE_SECONDS)
        return self._figures(alone, self._round(team), {"first save": first})

    def _team(self, rounds: int = 1) -> Ranks:
        return self._ranks(TEAM_HOST, self.workload.team, OBJECTS, rounds)

    def _neighbour(self) -> Ranks:
        return self._ranks(NEIGHBOUR_HOST, self.workload.neighbour, NEIGHBOUR, rounds=1)

    def _ranks(self, host: int, job: Job | None, namespace: str, rounds: int) -> Ranks:
        """Stores the objects for these rounds if the job loads."""
        assert job, f"{self.cell.name} lacks a job"
        if job.operation == "load":
            fill_journals(range(rounds * job.ranks), job.object_mib * MIB, namespace)
        return Ranks(self.rig.network, host, self.is_verbose, job, namespace)

    def _slow_down(self, is_write: bool) -> float:
        """Ends the preparation. Returns the MiB/s of the bottleneck, with all copies."""
        mib_s = self.workload.mib_s * (OBJECT_COPIES if is_write else 1)
        self.rig.slow_down(self.cell.bottleneck, mib_s)
        self.began, self.idle = time.monotonic(), idle_seconds()
        return mib_s

    def _round(self, ranks: Ranks) -> float:
        ranks.start()
        return self._finish(ranks, self.cell.patience)

    def _finish(self, ranks: Ranks, seconds: float) -> float:
        """Waits for the calls, and returns the seconds of the slowest."""
        late = Call(self.cell.patience, [False], "still running when its time was over")
        calls = [call or late for call in ranks.wait(seconds)]
        self.calls += calls
        return max(call.seconds for call in calls)

    def _mean_of_rounds(self, ranks: Ranks, rounds: int) -> float:
        times = [self._round(ranks)]
        while len(times) < rounds and sum(times) < self.cell.patience / 2:
            times.append(self._round(ranks))
        return mean(times)

    def _rounds_for(self, ranks: Ranks, seconds: float) -> list[float]:
        end, times = time.monotonic() + seconds, []
        while time.monotonic() < end:
            times.append(self._round(ranks))
        return times

    def _figures(self, alone: float, beside: float, more: dict[str, float]) -> TeamFigures:
        cpu_idle = (idle_seconds() - self.idle) / (time.monotonic() - self.began)
        return TeamFigures(alone, beside, cpu_idle, count_errors(self.calls), more)


def _paced_request(engine: Engine, number: int) -> tuple[float, float]:
    hits, seconds = engine.request(number)
    time.sleep(max(0, REQUEST_PERIOD_SECONDS - seconds))
    return hits, seconds
