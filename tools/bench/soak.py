#!/usr/bin/env python3
"""Lets greedy teams loose on three meta nodes with little memory and disk, beside one modest team.

The shard's leader is killed, another node catches up by a snapshot, and at the end all three are killed and started.
The run fails if a node dies or panics, a call of the modest team fails, or the metadata budget refuses no write.
From ten minutes on, it also fails unless memory and folders level off. A row has these figures:

memory, folders  each meta node's peak since the last row, in MiB; memory leaves out the page cache
metadata         MiB of metadata, and of its budget
steps, refused   the greedy teams' steps that have succeeded so far, and those that the budget has refused
modest, slowest  the modest team's rounds of calls since the last row, and the seconds of the slowest

It needs root, control groups, loop devices, the package quarry_store, and the programs in $QUARRY_BIN or the PATH.
"""

import argparse
import shutil
import tempfile
import time
import traceback
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from threading import Event

from fleet import sandbox
from fleet.network import METAS
from fleet.options import Options
from greed import faults
from greed.cluster import LimitedCluster
from greed.figures import LEVEL_SECONDS_MIN, growth, peaks
from greed.teams import HABITS, GreedyTeam, ModestTeam
from harness.command_line import folder, positive, print_row
from harness.waits import STATE_TIMEOUT

SAMPLE_SECONDS = 0.25
ROWS, ROW_SECONDS_MIN = 40, 5


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--minutes", type=float, default=20, help="of load; a slow machine gets more time [default: 20]")
    add("--memory", type=positive, default=512, help="MiB of memory of a meta node [default: 512]")
    add("--disk", type=positive, default=1024, help="MiB of disk of a meta node [default: 1024]")
    add("--seed", type=int, default=1, help="fixes each team's calls, but not how they interleave [default: 1]")
    add("--set", action="append", default=[], metavar="KEY=VALUE", help="a setting of the meta nodes, in TOML")
    add("--dir", type=folder, default=Options.dir, help="for the disks, and a failure's logs [default: %(default)s]")
    args = parser.parse_args()
    if not args.minutes > 0:
        parser.error("--minutes must be above 0")
    return args


class Soak:
    def __init__(self, args: argparse.Namespace) -> None:
        self.seconds = args.minutes * 60
        self.cluster = LimitedCluster(args.dir, args.memory, args.disk, args.set)
        self.modest = ModestTeam(args.seed)
        self.greedy = [GreedyTeam(name, args.seed) for name in HABITS]

        self.memory: list[list[int]] = []
        self.folders: list[list[int]] = []
        self.rounds_shown = 0
        self.threads = ThreadPoolExecutor(len(self.greedy) + 2)
        self.jobs: list[Future[None]] = []
        self.began = time.monotonic()

    def run(self) -> None:
        self.load()
        # The last restart must not count as growth.
        problem = growth("memory", self.memory) or growth("folders", self.folders)

        self.finish(self.threads.submit(faults.restart_all, self.cluster))
        self.finish(self.threads.submit(self.modest.do_round))
        self.say("all meta nodes were killed and are back")

        for log in Path().glob("*.log"):
            assert "panicked at" not in log.read_text(errors="replace"), f"node {log.stem} has panicked"
        for team in self.greedy:
            assert team.steps, f"no step of the team {team.name} has succeeded"
        assert self.refusals(), "the metadata budget was never reached"
        if self.seconds < LEVEL_SECONDS_MIN:
            self.say("the run is too short to judge whether memory and folders level off")
        else:
            assert not problem, problem

    def load(self) -> None:
        ended = Event()
        sandbox.cleanup.callback(ended.set)
        modest = self.threads.submit(self.modest.run, ended)
        played = self.threads.submit(faults.play, self.cluster, self.seconds, self.say)
        self.jobs = [modest, played, *(self.threads.submit(team.run, ended) for team in self.greedy)]

        print_row("second", "memory", "folders", "metadata", "steps", "refused", "modest", "slowest")
        while self.elapsed() < self.seconds or not played.done():
            self.watch_one_row()
        while not self.refusals() and self.elapsed() < self.seconds + STATE_TIMEOUT:
            self.watch_one_row()
        ended.set()
        self.finish(modest)

    def watch_one_row(self) -> None:
        first_sample = len(self.memory)
        until = self.elapsed() + max(self.seconds / ROWS, ROW_SECONDS_MIN)
        while self.elapsed() < until:
            self.sample()

        rounds = self.modest.round_seconds[self.rounds_shown :]
        self.rounds_shown += len(rounds)
        print_row(
            f"{self.elapsed():4.0f}",
            *(" ".join(f"{mib:3}" for mib in peaks(it[first_sample:])) for it in (self.memory, self.folders)),
            self.cluster.metadata(),
            f"{sum(team.steps for team in self.greedy):6}",
            f"{self.refusals():5}",
            f"{len(rounds):3}",
            f"{max(rounds, default=0):.1f}",
        )

    def finish(self, job: Future[None]) -> None:
        """Watches the nodes until `job` has ended. Each job has deadlines of its own."""
        while not job.done():
            self.sample()
        job.result()

    def sample(self) -> None:
        """Takes the next sample. Raises an error as soon as a node has died or a job has failed."""
        time.sleep(SAMPLE_SECONDS)
        self.memory.append([self.cluster.memory_mib(meta) for meta in METAS])
        self.folders.append([self.cluster.folder_mib(meta) for meta in METAS])
        if deaths := self.cluster.deaths():
            raise AssertionError("; ".join(deaths))
        for job in self.jobs:
            if job.done():
                job.result()

    def summarize(self) -> None:
        for team in self.greedy:
            print(f"{team.name}: {team.steps} steps, errors {dict(team.errors)} {team.last_error}")
        self.say(f"peaks in MiB: memory {peaks(self.memory)}, folders {peaks(self.folders)}")

    def refusals(self) -> int:
        return sum(team.budget_refusals for team in self.greedy)

    def elapsed(self) -> float:
        return time.monotonic() - self.began

    def say(self, event: str) -> None:
        print(f"after {self.elapsed():.0f} s: {event}", flush=True)


def run_in_sandbox(args: argparse.Namespace) -> int:
    try:
        soak = Soak(args)
        try:
            soak.run()
        finally:
            soak.summarize()
    except Exception:
        traceback.print_exc()
        kept = tempfile.mkdtemp(prefix="quarry-soak-", dir=args.dir)
        for log in Path().glob("*.log"):
            shutil.copy(log, kept)
        print(f"the soak failed with seed {args.seed}; the nodes' logs are in {kept}")
        return 1
    print("the soak passed")
    return 0


if __name__ == "__main__":
    arguments = parse()
    sandbox.run(lambda: run_in_sandbox(arguments))
