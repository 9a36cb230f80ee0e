"""The model: which differences between two readings of a world a call may cause.

1. A move deletes a source only when its own, distinct target holds its bytes.
2. The files of a step share one fate. An origin that has the marker of a save has all parts of that save.
3. No call silently leaves a run without a checkpoint that lasts, unless it names what it deletes.
4. "No checkpoint" is said only of a run that has none.
5. Work that is left undone raises or warns.
6. `sync --delete` and a recursive `rm` delete only after the uploads that are due beside their targets have arrived.

Besides, no call changes a byte that it was not asked to change, and no TTL ends a file whose upload is due.
Any call may refuse.

The model recognises checkpoints by their bytes, and takes only the upload state and the TTL of an object from Quarry.
It never expects that a TTL has not ended yet or that an upload is still running, so a slow host causes no finding.
"""

import json
import pickle
import re
from collections import defaultdict
from dataclasses import dataclass, field
from posixpath import basename, dirname

from losses.world import TTL, File, World, is_within, place_of

ARRIVING = ("pending", "uploading")
STEP = r"(?:step-|step_|checkpoint-)?(\d+)"
MARKER = re.compile(r".*/(__\d+)?\.metadata")
LEFTOVER = re.compile(r"\.distcp$|\.metadata$|\.milestone$|\.removed$|/save-[0-9a-f]{16}/")
_IN_STEP = re.compile(rf"(.*)/{STEP}/(.*)")
_SCRATCH = re.compile(r"\.metadata\.(tmp|waiting)$|/\.deleting$")
_NOTHING = File(None, is_on_disk=False)


class Finding(AssertionError):
    """A rule is broken."""


@dataclass
class Intent:
    """What a call is asked to do."""

    writes: dict[str, bytes] = field(default_factory=dict)
    saves: dict[str, bytes] = field(default_factory=dict)
    """The weights that each folder gets."""
    copies: dict[str, list[str]] = field(default_factory=dict)
    """Each source, and the paths of which one must get its bytes."""
    is_move: bool = False
    deletes: set[str] = field(default_factory=set)
    may_delete: set[str] = field(default_factory=set)
    may_hide: set[str] = field(default_factory=set)
    """The files that the call cannot see while their origin is away. It may put others in front of them."""
    overwrites_hidden: bool = False
    """In a namespace with overwrite, those others may then replace them."""
    uploads: set[str] = field(default_factory=set)
    awaits: str | None = None
    """The folder whose due uploads must precede the deletes."""
    is_by_name: bool = False
    """The caller names what goes, so rule 3 does not apply."""
    is_replacement: bool = False
    """The save may replace a complete step. The origin keeps that, hidden, until the upload."""
    is_by_gateway: bool = False
    has_ttl: bool = False
    skips_upload: bool = False

    @property
    def targets(self) -> set[str]:
        return set(self.writes).union(*self.copies.values())


@dataclass(frozen=True)
class Checkpoint:
    """A marker in a step, with every part as it was saved."""

    run: str
    step: int
    marker: str
    is_plain: bool
    """Whether the marker is the step's own `.metadata`."""
    files: dict[str, File]
    weights: bytes

    @property
    def lasts(self) -> bool:
        # The upload of a marker starts those of its parts.
        is_arriving = self.files[self.marker].state in ARRIVING
        return all(it.lasts or (is_arriving and it.state == "manual") for it in self.files.values())

    @property
    def is_stored(self) -> bool:
        return all(it.is_stored for it in self.files.values())


class Reading:
    """The files of a world at one time, and the checkpoints among them by their markers."""

    def __init__(self, files: dict[str, File], saves: dict[bytes, tuple[dict[str, bytes], bytes]]) -> None:
        self.files = files
        self.checkpoints: dict[str, Checkpoint] = {}
        for path, file in files.items():
            if file.data in saves and MARKER.fullmatch(path) and (match := _IN_STEP.fullmatch(path)):
                parts, weights = saves[file.data]
                expected = {f"{dirname(path)}/{name}": data for name, data in parts.items()}
                if all(self[it].data == data for it, data in expected.items()) and not _SCRATCH.search(path):
                    own = {it: self[it] for it in [path, *expected]}
                    is_plain = match[3] == ".metadata"
                    self.checkpoints[path] = Checkpoint(match[1], int(match[2]), path, is_plain, own, weights)

    def __getitem__(self, path: str) -> File:
        return self.files.get(path, _NOTHING)

    def within(self, folder: str) -> set[str]:
        return {it for it in self.files if is_within(it, folder)}

    def of_run(self, run: str) -> list[Checkpoint]:
        return [it for it in self.checkpoints.values() if it.run == run]

    def steps(self, run: str) -> dict[str, int]:
        """The folders of a run that are named like a step, whatever they hold."""
        matches = (re.match(rf"({re.escape(run)}/{STEP})/", it) for it in self.files)
        return {it[1]: int(it[2]) for it in matches if it}


class Oracle:
    def __init__(self, world: World) -> None:
        self._world = world
        self._saves: dict[bytes, tuple[dict[str, bytes], bytes]] = {}
        """The parts and the weights of each save, by the bytes of its marker."""
        self._sent: dict[str, set[bytes | None]] = defaultdict(set)
        """All bytes that a call was asked to put into each home."""
        self._save_folders: set[str] = set()
        self._put_by_name: set[str] = set()
        self._put_by_gateway: set[str] = set()
        self._taken_apart: set[str] = set()
        """The paths that a call has put or deleted on their own, and not as the files of a checkpoint."""
        self._hidden: dict[str, bytes | None] = {}
        """The bytes that the origin must keep behind a put that could not see them."""
        self._uncertain: set[str] = set()
        """The homes about which the model makes no further claim."""
        self.now = self._before = Reading({}, {})
        self._is_late = False
        """Whether a TTL that the last call has started may have ended before the reading."""

    def is_certain(self, *paths: str) -> bool:
        return not any(self._world.home(it) in self._uncertain or _SCRATCH.search(it) for it in paths)

    def lasting(self, reading: Reading) -> list[Checkpoint]:
        return [it for it in reading.checkpoints.values() if self._must_last(it) and self.is_certain(*it.files)]

    def _must_last(self, checkpoint: Checkpoint) -> bool:
        # The gateway sees only keys, so its copy of a marker does not start the upload of manual parts.
        if checkpoint.marker in self._put_by_gateway:
            return all(it.lasts for it in checkpoint.files.values())
        return checkpoint.lasts

    def check(self, intent: Intent, files: dict[str, File], is_silent: bool, seconds: float) -> None:
        """Judges a call. `seconds` have passed from its start until `files` were read."""
        self._learn(intent, files)
        self._before, self.now = self.now, Reading(files, self._saves)
        # Half of the TTL leaves room for a marker, which ends before its parts.
        self._is_late = seconds > TTL / 2
        if intent.is_by_gateway:
            self._note_chains(intent)
        if intent.is_move:
            self._check_move(intent, is_silent)
        self._check_hidden(intent)
        self._check_bystanders(intent)
        self._note_races()
        self._check_bytes()
        self._check_fates(intent)
        self._note_single_files(intent)
        self._check_origins()
        self._check_replacement(intent)
        if is_silent and not intent.is_by_name:
            self._check_runs(intent)
        if is_silent:
            self._check_work(intent)
        self._check_rotation(intent, is_silent)
        if intent.is_by_name:
            self._note_replaced_parts(intent)
        self._note_refilled_steps(intent, is_silent)

    def note_timeout(self, intent: Intent) -> None:
        """A request that has timed out may still take effect."""
        self._uncertain |= self._touched(intent) & {self._world.home(it) for it in self._before.files}

    def must_resume(self, run: str) -> bool:
        """Whether the run holds nothing but checkpoints in the plain layout. Any other may cause an error."""
        markers = {it for it in self.now.within(run) if MARKER.fullmatch(it)}
        return markers == {it.marker for it in self.lasting(self.now) if it.run == run and it.is_plain}

    def check_resume(self, run: str, step: int | None, weights: bytes | None, is_silent: bool) -> None:
        """Rule 4, for a call that has returned `step`, and has loaded `weights` if it loads any."""
        for checkpoint in self.lasting(self.now):
            is_passed_over = step is None or (step < checkpoint.step and is_silent)
            if checkpoint.run == run and is_passed_over and self._is_finished(checkpoint):
                raise Finding(f"rule 4: the latest step is said to be {step}, but there is {checkpoint.marker}")
        folders = [folder for folder, number in self.now.steps(run).items() if number == step]
        saved = {dirname(it.marker): it.weights for it in self.lasting(self.now) if it.is_plain}
        if weights and folders and saved.keys() >= set(folders) and weights not in map(saved.get, folders):
            raise Finding(f"bytes: step {step} of {run} loads other weights than its marker was saved with")

    def _is_finished(self, checkpoint: Checkpoint) -> bool:
        """A save with one marker per rank or subfolder is unfinished while a shard of its step has none."""
        (folder,) = (it for it in self.now.steps(checkpoint.run) if is_within(checkpoint.marker, it))
        shards = {it for it in self.now.within(folder) if it.endswith(".distcp")}
        return checkpoint.is_plain or shards <= {path for it in self.lasting(self.now) for path in it.files}

    def _learn(self, intent: Intent, files: dict[str, File]) -> None:
        home = self._world.home
        if intent.is_by_name:
            self._put_by_name |= intent.targets
        if intent.is_by_gateway:
            self._put_by_gateway |= intent.targets
        for path, data in intent.writes.items():
            self._sent[home(path)].add(data)
        for source, targets in intent.copies.items():
            for target in targets:
                self._sent[home(target)] |= {self.now[source].data, *self._sent[home(source)]}
        for folder, weights in intent.saves.items():
            self._save_folders.add(home(folder))
            for path, file in files.items():
                if dirname(path) == folder and MARKER.fullmatch(path) and file.data:
                    parts = {it: files.get(f"{folder}/{it}", _NOTHING).data for it in _parts_of(file.data)}
                    if None not in parts.values() and any(weights in it for it in parts.values()):
                        self._saves.setdefault(file.data, (parts, weights))

    def _note_refilled_steps(self, intent: Intent, is_silent: bool) -> None:
        """A copy that fails for a marker, or excludes it, may add the part that a broken step has lacked."""
        for marker in self.now.checkpoints.keys() - self._before.checkpoints.keys():
            has_old_marker = self._before[marker].data == self.now[marker].data
            if has_old_marker and not (is_silent and marker in intent.targets):
                self._put_by_name |= intent.targets & self.now.checkpoints[marker].files.keys()

    def _note_chains(self, intent: Intent) -> None:
        """An S3 tool sends one request per key, so it may itself replace a source that it has yet to copy."""
        home = self._world.home
        targets = {home(source): home(target) for source, (target,) in intent.copies.items()}
        for source, target in targets.items():
            if target != source and target in targets:
                self._uncertain.update([target, targets[target]])

    def _note_races(self) -> None:
        """A key in conflict has two objects, and a folder cannot hold both `m` and `m/x`."""
        paths = self.now.files.keys() | self._before.files.keys()
        names = {self._world.home(it): it for it in paths if self._world.space(it).origin}
        for home, path in names.items():
            if self.now[path].state == "conflict":
                self._uncertain.add(home)
            if below := [it for it in names if it.startswith(f"{home}/")]:
                self._uncertain.update([home, *below])

    def _note_replaced_parts(self, intent: Intent) -> None:
        """A marker names versions, so a put of one part may break a checkpoint even with the same bytes."""
        for marker, checkpoint in self.now.checkpoints.items():
            if marker in self._before.files and intent.targets & checkpoint.files.keys():
                self._uncertain.update(map(self._world.home, checkpoint.files))

    def _touched(self, intent: Intent) -> set[str]:
        paths = intent.targets | intent.deletes | intent.may_delete | set(intent.copies if intent.is_move else ())
        return {self._world.home(it) for it in paths}

    def _may_have_expired(self, intent: Intent, path: str) -> bool:
        old, space = self._before[path], self._world.space(path)
        if old.has_ttl and not old.lasts:
            return True
        is_due = space.origin and not space.manual and not intent.skips_upload
        return self._is_late and (intent.has_ttl or space.ttl) and not is_due

    def _check_move(self, intent: Intent, is_silent: bool) -> None:
        """Rule 1, and rule 3 for the checkpoints that have moved."""
        home = self._world.home
        in_checkpoints = {path for it in self.lasting(self._before) for path in it.files}
        arriving = {path for it in self.now.checkpoints.values() if it.lasts for path in it.files}
        for source, targets in intent.copies.items():
            old, new = self._before[source], self.now[source]
            if not old.lasts or not self.is_certain(source, *targets) or (new.data == old.data and new.lasts):
                continue
            distinct = [it for it in targets if home(it) != home(source)]
            holders = [it for it in targets if self.now[it].data == old.data and (it in distinct or self.now[it].lasts)]
            if not holders and not any(self._may_have_expired(intent, it) for it in distinct):
                raise Finding(f"rule 1: {source} is gone, and no distinct target has its bytes: {targets}")
            is_guarded = source in in_checkpoints and is_silent and not intent.is_by_name
            if is_guarded and not any(self.now[it].lasts or it in arriving for it in holders):
                runs = {it.run for it in self._before.checkpoints.values() if source in it.files}
                if not any(it.lasts for run in runs for it in self.now.of_run(run)):
                    raise Finding(f"rule 3: {source} of a run's last checkpoint has moved to where it expires")

    def _check_hidden(self, intent: Intent) -> None:
        """A put goes on during an outage, but only an overwrite ever replaces what it could not see."""
        touched = self._touched(intent)
        self._hidden = {path: data for path, data in self._hidden.items() if self._world.home(path) not in touched}
        for path in intent.may_hide:
            if self._before[path].is_stored and self.is_certain(path) and self.now[path].state is not None:
                self._uncertain.add(self._world.home(path))
                if not (intent.overwrites_hidden and self._world.space(path).overwrite):
                    self._hidden[path] = self._before[path].data
        for path, data in self._hidden.items():
            if self._world.read_home(path) != data:
                raise Finding(f"bytes: the origin has lost {path} to a put that could not see it")

    def _check_bystanders(self, intent: Intent) -> None:
        touched = self._touched(intent)
        for path, old in self._before.files.items():
            # No upload is due for a marker that has lost a part. Rule 2 covers the others.
            if MARKER.fullmatch(path) and old.has_ttl and not old.is_stored:
                continue
            if old.lasts and self.is_certain(path) and self._world.home(path) not in touched:
                new = self.now[path]
                if new.data != old.data or not new.lasts:
                    raise Finding(f"bytes: the call must leave {path} alone, which is lost or changed ({new.state})")

    def _check_bytes(self) -> None:
        for path, file in self.now.files.items():
            home = self._world.home(path)
            if file.data is None:
                continue
            # A persist or a download adds the empty mark of a milestone.
            is_mark = path.endswith("/.milestone") and not file.data
            is_saved = is_mark or any(is_within(home, it) for it in self._save_folders)
            if file.data not in self._sent[home] and not is_saved and self.is_certain(path):
                raise Finding(f"bytes: {path} has bytes that no call has sent there")
            self._sent[home].add(file.data)

    def _check_fates(self, intent: Intent) -> None:
        """Rule 2."""
        touched = self._touched(intent)
        for marker, old in self._before.checkpoints.items():
            if not self.is_certain(*old.files) or touched & {self._world.home(it) for it in old.files}:
                continue
            # A caller that puts the files one by one chooses the fate of each.
            is_split = self.now[marker].lasts and not self._put_by_name & old.files.keys()
            if marker not in self.now.checkpoints and (self._must_last(old) or is_split):
                states = {basename(it): (old.files[it].state, self.now[it].state) for it in old.files}
                raise Finding(f"rule 2: {dirname(marker)} has fallen apart: {states}")

    def _note_single_files(self, intent: Intent) -> None:
        """A caller may break a checkpoint, by naming some of its files."""
        removed = intent.deletes | set(intent.copies if intent.is_move else ())
        single = intent.targets | removed
        if not intent.is_by_name:
            for marker, checkpoint in self._before.checkpoints.items():
                if marker in intent.copies:
                    single -= {target for it in checkpoint.files for target in intent.copies.get(it, ())}
                if marker in removed | intent.targets:
                    single -= removed & checkpoint.files.keys()
        self._taken_apart |= single

    def _check_origins(self) -> None:
        """Rule 2 for a program that reads the origin. Neither a conflict nor a timeout excuses a mix there."""
        read = self._world.read_home
        for marker in self._world.list_origins():
            if MARKER.fullmatch(marker) and _IN_STEP.fullmatch(marker) and (data := read(marker)) in self._saves:
                parts = {f"{dirname(marker)}/{name}": it for name, it in self._saves[data][0].items()}
                wrong = [path for path, it in parts.items() if read(path) != it]
                # The origin may change while its files are read.
                if wrong and read(marker) == data and self._taken_apart.isdisjoint([marker, *parts]):
                    raise Finding(f"rule 2: the origin has {marker}, but not the {basename(wrong[0])} of that save")

    def _check_replacement(self, intent: Intent) -> None:
        """Rule 2: the origin has a marker at every moment. `_check_origins` has found its parts."""
        for marker in (f"{it}/.metadata" for it in intent.saves if intent.is_replacement):
            old = self._before.checkpoints.get(marker)
            is_covered = old and old.is_stored and self.is_certain(*old.files)
            if is_covered and self._world.read_home(marker) is None:
                raise Finding(f"rule 2: the origin has lost {marker} to the save that replaces it")

    def _check_runs(self, intent: Intent) -> None:
        """Rule 3."""
        moved = {self._world.home(it) for it in intent.copies if intent.is_move}
        sources = set(map(place_of, intent.copies))
        mixed = self._runs_that_get_a_mixed_step(intent)
        for old in self.lasting(self._before):
            if place_of(old.run) == "disk" or self._world.home(old.run) in mixed:
                continue
            # Another name of the same origin sees a new checkpoint only after its upload.
            home = self._world.home(old.run)
            left = [it for it in self.now.checkpoints.values() if self._world.home(it.run) == home]
            left = [it for it in left if self._world.home(it.marker) not in moved]
            # A move of all checkpoints that its namespace shows is a move of the run.
            if self._world.home(old.marker) in moved and not any(place_of(it.run) in sources for it in left):
                continue
            if left and self._is_only_hidden(old):
                continue
            if not any(it.lasts or self._has_just_clashed(it) for it in left):
                raise Finding(f"rule 3: {old.run} had {old.marker}, and now has no checkpoint that lasts")
            if old.is_stored and not intent.is_replacement and not any(it.is_stored for it in left):
                raise Finding(f"rule 3: the origin of {old.run} had {old.marker}, and now has no checkpoint")

    def _runs_that_get_a_mixed_step(self, intent: Intent) -> set[str]:
        """Outside the cluster, a marker names no versions. No call can tell that a part has another save's bytes."""
        runs = set()
        for source, targets in intent.copies.items():
            marker = self._before[source]
            if marker.state is not None or marker.data not in self._saves or source in self._before.checkpoints:
                continue
            parts, _ = self._saves[marker.data]
            found = {name: self._before[f"{dirname(source)}/{name}"].data or b"" for name in parts}
            is_long_enough = all(len(found[name]) >= len(data) for name, data in parts.items())
            if is_long_enough and found != parts:
                runs |= {self._world.home(it[1]) for it in map(_IN_STEP.fullmatch, targets) if it}
        return runs

    def _has_just_clashed(self, checkpoint: Checkpoint) -> bool:
        """An upload that clashes in the origin fails at some time, perhaps right after the call has found it due."""
        was_due = self._before[checkpoint.marker].state in ARRIVING
        has_failed = any(it.state in ("failed", "conflict") for it in checkpoint.files.values())
        return was_due and has_failed and not self.is_certain(*checkpoint.files)

    def _is_only_hidden(self, old: Checkpoint) -> bool:
        """An object that is never uploaded may stand in front of the origin's file, which returns after it."""
        if not old.is_stored or self._world.space(old.marker).overwrite:
            return False
        is_in_origin = all(self._world.read_home(path) == file.data for path, file in old.files.items())
        return is_in_origin and all(self.now[it].state == "never" or self.now[it].is_stored for it in old.files)

    def _check_rotation(self, intent: Intent, is_silent: bool) -> None:
        """Rule 6. Steps with a marker, and what is left of them, have rule 3 instead."""
        if intent.awaits is None or place_of(intent.awaits) == "disk":
            return
        markers = (_IN_STEP.fullmatch(it) for it in intent.deletes if MARKER.fullmatch(it))
        steps = tuple(it[0].removesuffix(it[3]) for it in markers if it)
        gone = [it for it in intent.deletes if not it.startswith(steps) and not LEFTOVER.search(it)]
        gone = [it for it in gone if self._before[it].lasts and self._before[it].state not in ("manual", "never")]
        # A marker may start the uploads of its manual parts at any time.
        due = [it for it in self.now.within(intent.awaits) if self._before[it].state != "manual"]
        due = [it for it in due if self.now[it].state in ARRIVING]
        if not is_silent:
            # A call that has failed or warned may have left work undone, but it has not taken the origin's files.
            gone = [it for it in gone if self._before[it].is_stored and self.now[it].data is None]
            due = [it for it in due if it not in intent.deletes | intent.targets]
        if gone and due and self.is_certain(*gone, *due):
            raise Finding(f"rule 6: {min(gone)} is deleted before the upload of {min(due)}")

    def _check_work(self, intent: Intent) -> None:
        """Rule 5."""
        wanted = [(data, [path]) for path, data in intent.writes.items()]
        for source, targets in intent.copies.items():
            if self._before[source].lasts and self.is_certain(source):
                wanted.append((self._before[source].data, targets))
        for data, paths in wanted:
            # fsspec holds back a marker whose shards may still come, and warns at the exit.
            is_there = any(data in (self.now[it].data, self.now[f"{it}.waiting"].data) for it in paths)
            if not is_there and self.is_certain(*paths) and not any(self._may_have_expired(intent, it) for it in paths):
                raise Finding(f"rule 5: the call has silently not written {paths}")
        for folder, weights in intent.saves.items():
            is_there = any(it.weights == weights for it in self.now.checkpoints.values())
            if (
                not is_there
                and self.is_certain(*self.now.within(folder))
                and not self._may_have_expired(intent, folder)
            ):
                raise Finding(f"rule 5: the save has silently left no checkpoint in {folder}")
        moved = {it for it, targets in intent.copies.items() if intent.is_move and it not in targets}
        for path in intent.deletes | moved:
            old, new = self._before[path], self.now[path]
            # The delete of an object uncovers a file of the origin that it has hidden.
            is_uncovered = old.state is not None and not old.is_stored and new.state is None
            if old.data is not None and new.data == old.data and self.is_certain(path) and not is_uncovered:
                raise Finding(f"rule 5: the call has silently not deleted {path}")
        for path in intent.uploads:
            if self.is_certain(path) and not self.now[path].is_stored:
                raise Finding(f"rule 5: the call has silently not uploaded {path}, which is {self.now[path].state}")


def _parts_of(marker: bytes) -> set[str]:
    if marker.startswith(b"{"):
        index = json.loads(marker)
        return {f"{index['folder']}/{name}" for name in index["files"]}
    return {it.relative_path for it in pickle.loads(marker).storage_data.values()}
