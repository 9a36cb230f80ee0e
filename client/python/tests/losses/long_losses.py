"""The long search. It goes on after a finding, and reports all of them.

`QUARRY_SEARCH_SECONDS` sets its time, and `QUARRY_SEED` its first seed.
"""

import multiprocessing
import os
import random
import time
from collections import Counter
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from losses.accidents import draw_accidents, play_accidents
from losses.draws import draw
from losses.driver import local_cluster, play
from losses.oracle import Finding
from losses.world import SLOW_BYTES_PER_SECOND, TIMEOUT, Site, Space, World

SECONDS = float(os.environ.get("QUARRY_SEARCH_SECONDS") or 3600)
# A history mostly waits. The workers are processes, because Python cannot tell which thread's call has warned.
_WORKERS = 6


def search(cluster: tuple[Any, ...], seeds: range) -> tuple[list[str], Counter[str]]:
    """Returns the findings, and how often each kind of call had each outcome."""
    site, findings, counts = Site(*cluster), [], Counter()
    deadline = time.monotonic() + SECONDS
    for seed in seeds:
        if time.monotonic() > deadline:
            break
        counts["histories"] += 1
        try:
            for it in play(site, draw(seed), f"QUARRY_SEED={seed}"):
                counts[f"{type(it.action).__name__} {getattr(it.action, 'via', '-')} {it.kind}"] += 1
        except Finding as finding:
            print(f"\n{finding}", flush=True)
            findings.append(str(finding))
    return findings, counts


def search_accidents(first: int) -> tuple[list[str], Counter[str]]:
    """Like `search`. One worker plays these histories, so no new cluster can take the ports of a stopped one."""
    findings, counts = [], Counter()
    deadline = time.monotonic() + SECONDS
    while time.monotonic() < deadline:
        seed = first + counts["histories of accidents"]
        steps = draw_accidents(seed)
        counts.update(["histories of accidents", *(f"accidents: {name}" for name, *_ in steps)])
        try:
            play_accidents(steps, f"QUARRY_SEED={seed} -k accidents")
        except Finding as finding:
            print(f"\n{finding}", flush=True)
            findings.append(str(finding))
    return findings, counts


@pytest.mark.timeout(SECONDS + 10 * TIMEOUT)
def test_no_history_breaks_a_rule(tmp_path: Path) -> None:
    first = int(os.environ.get("QUARRY_SEED") or random.SystemRandom().getrandbits(32))
    print(f"searching for {SECONDS:.0f} s from seed {first}", flush=True)
    with local_cluster(tmp_path) as cluster, multiprocessing.get_context("spawn").Pool(_WORKERS + 1) as pool:
        accidents = pool.apply_async(search_accidents, [first])
        results = pool.starmap(search, [(cluster, range(first + it, 2**63, _WORKERS)) for it in range(_WORKERS)])
        results.append(accidents.get())
    for name, count in sorted(sum((counts for _, counts in results), Counter()).items()):
        print(f"{count:7} {name}")
    if findings := sorted(" ".join(it.splitlines()[:2]) for found, _ in results for it in found):
        pytest.fail("\n".join([f"{len(findings)} findings, whose steps are printed above:", *findings]), pytrace=False)


@pytest.mark.timeout(10 * TIMEOUT)
def test_a_recursive_rm_waits_for_an_upload_behind_many_other_objects(site: Site) -> None:
    with closing(World(site, Space("x", slow=True), Space())) as world:
        objects, new = world.objects("a"), bytes(30 * SLOW_BYTES_PER_SECOND)
        objects.put_many({f"data/{it}": b"" for it in range(22_000)}, upload="never")
        objects.put("epoch-1.ckpt", b"old", wait_for_origin=TIMEOUT)
        objects.put("epoch-2.ckpt", new)
        world.quarry("rm", "-r", world.url("a/epoch-1.ckpt"))
        assert [world.read_home(f"a/epoch-{it}.ckpt") for it in (1, 2)] == [None, new]
