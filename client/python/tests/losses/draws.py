"""Draws a history from a seed alone, so that the seed gives the same calls on any host and with any build."""

import random
from dataclasses import dataclass, replace
from glob import has_magic
from posixpath import basename, dirname
from typing import TypeVar

from losses.actions import (
    SHARD,
    Action,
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
    Tidy,
    Upload,
    Wait,
    Write,
    number_of,
)
from losses.world import Space, is_within, key_of, place_of

T = TypeVar("T")

_RUNS = ["run2", "run/old", "run/step-1/eval", "run/step-2/eval", "r ü+%20#&=", "-run.", "2024/run"]
_FILES = ["model.pt", "model.pt", "logs/eval.json", "a b+%2F#ü", "w[0].bin", "w0.bin", "*", "__1_0.distcp", ".hidden"]
_SAVES = ["writer", "writer", "callback", "url", "url", "url-replace", "url-ranks", "url-split"]
_DELETES = ["command", "python", "fsspec", "gateway"]
_COPIES = ["command", "command", "fsspec", "fsspec-list", "fsspec-files", "gateway"]


@dataclass(frozen=True)
class History:
    a: Space
    b: Space
    actions: list[Action]


def draw(seed: int) -> History:
    return _Draws(seed).history()


class _Draws:
    def __init__(self, seed: int) -> None:
        self._random = random.Random(seed)
        self._spaces = {
            "a": self._space(self._any("x", "x", "x", None)),
            "b": self._space(self._any("y", "y", "y", None)),
            "disk": Space(),
        }
        # Few names and few ways to save make the calls of one history meet.
        self._runs = ["run", "run", self._any(*_RUNS)]
        self._names = self._random.sample(_FILES, 3)
        self._saves = self._random.sample(_SAVES, self._any(1, 2, 3))
        self._copies = self._random.sample(_COPIES, 3)
        self._skips = self._any(0, 0.5, 1, 1)
        self._outages = self._any(0, 0, 0.2)
        # Independent draws would rarely bring all hazards together.
        if self._chance(0.25):
            self._spaces["a"] = Space("x", overwrite=True, ttl=True, slow=True)
            self._copies[0], self._outages = "gateway", 0.2
        self._steps: list[str] = []
        """The folders that are likely to be steps."""

    def history(self) -> History:
        weights = {self._save: 5, self._write: 3, self._transfer: 7, self._delete: 1, self._manage: 5, self._idle: 2}
        # A loss often needs several calls of one kind, which even shares would rarely draw.
        shares = [it * self._any(0.2, 1, 3) for it in weights.values()]
        if self._outages and self._spaces["a"].origin and self._chance(0.6):
            actions = self._clash_in_outage()
        else:
            actions = [self._disturb(self._save()) for _ in range(3)]
        actions += [self._disturb(kind()) for kind in self._random.choices(list(weights), shares, k=9)]
        if self._chance(0.3):
            actions += map(self._disturb, self._rotation())
        return History(self._spaces["a"], self._spaces["b"], actions)

    def _any(self, *choices: T) -> T:
        return self._random.choice(choices)

    def _chance(self, share: float) -> bool:
        return self._random.random() < share

    def _space(self, origin: str | None) -> Space:
        space = Space(origin, overwrite=self._chance(0.6), ttl=self._chance(0.3))
        return replace(space, slow=self._chance(0.4), manual=self._chance(0.15)) if origin else space

    def _disturb(self, action: Action) -> Action:
        if isinstance(action, Save) and action.via != "callback" and self._chance(self._outages):
            action = replace(action, fault=self._any("death", "outage"))
        return replace(action, outage=self._chance(self._outages) and not isinstance(action, Wait))

    def _clash_in_outage(self) -> list[Action]:
        """A rebuilt cluster writes a step that only its origin has, while the origin is away."""
        step = "a/run/step-2"
        self._steps.append(step)
        if self._chance(0.3):
            # Torch gives the shards of all local saves the same names.
            old, new = "disk/old/step-2", "disk/new/step-2"
            first = [Save("url", old), Save("url", new), Copy("command", old, step)]
            second = Copy(self._any(*self._copies), new, step, outage=True)
        else:
            first, via = [Save(self._any(*self._saves), step)], self._any(*self._saves)
            fault = None if via == "callback" else self._any(None, None, "death", "outage")
            second = Save(via, step, large=self._chance(0.2), fault=fault, outage=fault != "outage")
        repeat = self._disturb(Save(self._any(*self._saves), step))
        remedy = self._any(Tidy(self._any(*_DELETES), step), Upload(self._any("command", "python"), step), repeat)
        return [*first, Upload("python", step), Clear("a"), second, remedy]

    def _run(self) -> str:
        return f"{self._any('a', 'a', 'b', 'b', 'disk')}/{self._any(*self._runs)}"

    def _step(self) -> str:
        """A recent step."""
        return self._any(*self._steps[-6:])

    def _step_in_cluster(self) -> str:
        step = self._step()
        return f"a/{key_of(step)}" if place_of(step) == "disk" else step

    def _save(self) -> Action:
        run = "a/run"
        if self._steps:
            run = dirname(self._step()) if self._chance(0.65) else self._run()
        highest = max((number_of(it) for it in self._steps if dirname(it) == run), default=0)
        step = highest + 1 if self._chance(0.75) else self._any(0, 1, 2, 10)
        via, space = self._any(*self._saves), self._spaces[place_of(run)]
        if place_of(run) == "disk" and not via.startswith("url"):
            via = "url"
        stem = self._any("step_", "checkpoint-", "", "step-0") if "url" in via and self._chance(0.15) else "step-"
        save = Save(via, f"{run}/{stem}{step}", large=space.slow and self._chance(0.3))
        if "url" not in via and space.origin and self._chance(self._skips):
            save = replace(save, persist_every=2, ttl=self._chance(0.5))
        if via == "callback":
            save = replace(save, keep_last=self._any(None, 1, 2))
        self._steps.append(save.folder)
        return save

    def _write(self) -> Action:
        step, name = self._step(), self._any(*self._names)
        path = self._any(*[f"{step}/{name}"] * 6, f"{dirname(step)}/{name}", f"{step}0/{name}", step)
        has_origin = self._spaces[place_of(path)].origin is not None
        if place_of(path) == "disk" or (has_origin and self._chance(0.4)):
            return Write("foreign", path)
        large = self._spaces[place_of(path)].slow and self._chance(0.4)
        write = Write(self._any("python", "fsspec", "gateway"), path, large=large)
        if write.via == "gateway":
            return write
        if self._chance(0.15):
            return replace(write, never=True, ttl=self._chance(0.3))
        return replace(write, wait=has_origin and self._chance(0.3), ttl=self._chance(0.2))

    def _transfer(self) -> Action:
        step, run, name = self._step(), self._run(), self._any(*self._names, ".metadata", SHARD)
        kind = self._any(Copy, Copy, Move, Move, Move, Sync, Sync)
        pairs = [(dirname(step), run)] * 2 + [(step, f"{run}/{basename(step)}"), (step, self._step())]
        pairs.append((dirname(step), dirname(self._step())))
        if kind is not Sync:
            pairs += [(f"{dirname(step)}/step-*", run)] * 2
        if kind is not Sync and not has_magic(name):
            pairs.append((f"{step}/{name}", f"{self._step()}/{name}"))
        source, target = self._any(*pairs)
        places = [place_of(source), place_of(target)]
        root = source.removesuffix("/step-*")
        if places == ["disk", "disk"] or (root == target and self._chance(0.95)):
            return self._transfer()
        via = self._any(*self._copies)
        is_possible = places[1] != "disk" if via == "gateway" else not (kind is Move and "disk" in places)
        if kind is Sync or not is_possible:
            via = "command"
        transfer = kind(via, source, target, origin_only=via == "command" and self._chance(0.6))
        if via != "gateway" and places[1] != "disk":
            transfer = replace(transfer, never=self._chance(0.1), ttl=self._chance(0.1))
        taken = [it for it in dict.fromkeys(self._steps) if is_within(it, root)]
        if kind is Move and self._chance(0.7):
            self._steps = [it for it in self._steps if it not in taken]
        self._steps += [target + it.removeprefix(root) for it in taken]
        if kind is Sync:
            exclude = self._any(".metadata", "*.distcp", "step-2") if self._chance(0.25) else None
            return replace(transfer, delete=self._chance(0.7), exclude=exclude)
        return transfer

    def _delete(self) -> Action:
        step = self._step_in_cluster()
        run = dirname(step) if key_of(dirname(step)) else step
        path = self._any(step, step, run, f"{step}/.metadata", f"{step}/{SHARD}")
        via = self._any(*_DELETES)
        return Tidy(via, step) if self._chance(0.2) else Delete(via, path, origin_only=self._chance(0.6))

    def _rotation(self) -> list[Action]:
        """A trainer without markers saves twice, and deletes its first save."""
        place = self._any("a", "b")
        run, large = f"{place}/{self._any('plain', *self._runs)}", self._spaces[place].slow
        old, new = self._any(("1.ckpt", "2.ckpt"), ("iter_1/model.pt", "iter_2/model.pt"), ("71/d/0", "72/d/0"))
        first = Write("python", f"{run}/{old}")
        if self._chance(0.4):
            sync = Sync("command", "disk/plain", run, delete=True)
            return [first, Write("foreign", f"disk/plain/{new}", large=large), sync]
        delete = Delete(self._any("command", "fsspec"), f"{run}/{old.partition('/')[0]}")
        return [first, Write("fsspec", f"{run}/{new}", large=large), delete]

    def _manage(self) -> Action:
        folder, via, origin_only = self._step_in_cluster(), self._any("command", "python"), self._chance(0.6)
        run, step = dirname(folder), number_of(folder)
        prune = Prune(via, run, self._any(1, 1, 2), self._any(None, None, 2), origin_only, self._chance(0.5))
        rewind = Rewind(via, run, step, origin_only)
        resume = Resume(self._any("command", "dcp", "callback" if "callback" in self._saves else "dcp"), run)
        rare = [DeleteStep(via, run, step, origin_only), Persist(via, run, step), Upload(via, folder)]
        return self._any(prune, prune, prune, rewind, rewind, resume, resume, *rare)

    def _idle(self) -> Action:
        place = place_of(self._step_in_cluster())
        return Clear(place) if self._spaces[place].origin and self._chance(0.6) else Wait()
