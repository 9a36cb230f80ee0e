"""The quick form of the search for losses. `oracle.py` has the rules."""

import os
from contextlib import closing
from pathlib import Path

import pytest

import quarry_store as qs
from gateway.s3_rig import call, own_gateway
from losses.accidents import draw_accidents, play_accidents
from losses.actions import (
    Clear,
    Copy,
    Delete,
    DeleteStep,
    Move,
    Persist,
    Prune,
    Resume,
    Rewind,
    Save,
    Sync,
    Upload,
    Wait,
    Write,
)
from losses.draws import History, draw
from losses.driver import play
from losses.regressions import REGRESSIONS
from losses.world import TIMEOUT, TIMEOUT_IN_OUTAGE, CommandError, Site, Space, World
from quarry_store._objects.reader import PAGE_BYTES

_SEEDS = [int(os.environ["QUARRY_SEED"])] if os.environ.get("QUARRY_SEED") else [1, 13, 237, 348]


@pytest.mark.parametrize("seed", _SEEDS)
def test_no_drawn_history_breaks_a_rule(site: Site, seed: int) -> None:
    play(site, draw(seed), f"QUARRY_SEED={seed}")


@pytest.mark.parametrize("name", REGRESSIONS)
def test_an_earlier_finding_stays_mended(site: Site, name: str) -> None:
    play(site, REGRESSIONS[name])


def test_no_accidents_in_the_origin_break_a_rule() -> None:
    """Restores take too long for the gate, where `tests/durable/restores.rs` has them."""
    steps = [("put", "a", PAGE_BYTES + 1, "ttl"), ("move", "-r", "running")]
    steps += [("flip", "a", 0.5), ("move", "-a", "cleared")]
    steps += [("mend",), ("put", "b", 5000, "whole"), ("flip", "b", 0.5), ("clear",), ("read", "python"), ("mend",)]
    steps += [("read", "python")]
    play_accidents(draw_accidents(_SEEDS[0]) if os.environ.get("QUARRY_SEED") else steps)


def test_deletes_during_an_outage_claim_nothing_about_the_origin(site: Site) -> None:
    with closing(World(site, Space("x", manual=True), Space())) as world:
        run = world.run("a/run")
        run.objects.put("run/step-1/weights", b"never uploaded")
        with world.outage(TIMEOUT):
            world.timeout = 3
            with pytest.raises(qs.BatchUnavailableError, match="run/step-1 is not deleted yet"):
                run.delete(1, include_origin_only=True, timeout=world.timeout)
            with pytest.warns(RuntimeWarning, match="keeps any files that it has of step 1"):
                assert run.delete(1, timeout=world.timeout)
            with pytest.raises(CommandError, match=r"exit code 6: .*origin"):
                world.quarry("checkpoint", "prune", world.url("a/run"), keep=1)

        with pytest.raises(CommandError, match=r"exit code 3: .*has no checkpoint"):
            world.quarry("checkpoint", "prune", world.url("a/run"), keep=1)


def test_an_exclusive_put_fails_during_an_outage(site: Site) -> None:
    with closing(World(site, Space("x", overwrite=True), Space())) as world:
        objects = world.objects("a")
        Path(world.home("a/claim")).write_bytes(b"first")
        with own_gateway(site, timeout=TIMEOUT_IN_OUTAGE) as own, world.outage(TIMEOUT):
            reply = call(own.gateway, "PUT", f"/{objects.name}/claim", {"if-none-match": "*"}, b"second")
            assert reply.code == "ServiceUnavailable"
            with pytest.raises(qs.UnavailableError, match="origin"), world.fs.open(world.url("a/claim"), "xb") as file:
                file.write(b"second")
        assert objects.get("claim") == b"first"


def test_every_front_end_does_ordinary_work_without_a_warning(site: Site) -> None:
    """The oracle accepts any refusal, so the search alone would pass if no call did anything."""
    actions = [
        Save("callback", "a/run/step-1"),
        Resume("callback", "a/run"),
        Save("url", "a/run/step-2"),
        Save("writer", "a/run/step-3", persist_every=2),
        Persist("command", "a/run", 3),
        Write("gateway", "a/run/step-3/notes"),
        Upload("command", "a/run/step-3"),
        Copy("command", "a/run", "disk/run"),
        Sync("command", "disk/run", "b/run", delete=True),
        Move("gateway", "disk/run/step-3/notes", "a/notes"),
        Rewind("command", "b/run", 2),
        DeleteStep("python", "b/run", 1),
        Move("fsspec", "b/run", "b/second"),
        Move("gateway", "b/second", "b/third"),
        Move("command", "b/third", "b/run"),
        Resume("command", "b/run"),
        Delete("fsspec", "b/run"),
        Wait(),
        Prune("python", "a/run", 1),
        Clear("a"),
        Resume("dcp", "a/run"),
    ]
    outcomes = play(site, History(Space("x"), Space(), actions))
    assert [it for it in outcomes if it.kind != "done"] == []
    assert [it.result[0] for it in outcomes if isinstance(it.action, Resume)] == [1, 2, 3]
