"""The steps of a history. Each states its intent to the oracle, and performs it through the front end `via`."""

import fnmatch
import re
import tempfile
from contextlib import nullcontext
from dataclasses import dataclass, field, fields, replace
from pathlib import Path
from posixpath import basename, dirname
from types import SimpleNamespace
from typing import Any, Literal

import torch
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.fsspec_filesystem import FsspecWriter

from losses.oracle import LEFTOVER, MARKER, STEP, Intent, Reading
from losses.world import SLOW_BYTES_PER_SECOND, TIMEOUT, TIMEOUT_IN_OUTAGE, TTL, CommandError, World, key_of, place_of
from quarry_store.dcp import QuarryWriter, load_latest
from quarry_store.huggingface import QuarryCallback
from support import payload

SHARD = "SHARD"
"""Stands for the first shard of a folder, whose name each save draws anew."""

_WEIGHT_BYTES = 64
_BALLAST_BYTES = int(2 * TTL * SLOW_BYTES_PER_SECOND)

action = dataclass(frozen=True, repr=False)


@action
class Action:
    outage: bool = field(default=False, kw_only=True)
    """The origins are away when the call begins."""

    @property
    def meets_outage(self) -> bool:
        return self.outage

    def with_shard_names(self, now: Reading) -> "Action":
        paths = {name: it for name, it in vars(self).items() if isinstance(it, str) and basename(it) == SHARD}
        return replace(self, **{name: _first_shard(now, dirname(it)) for name, it in paths.items()})

    def intent(self, now: Reading, data: bytes) -> Intent:
        """`data` is what the step writes, if it writes. No other step has the same."""
        return Intent()

    def perform(self, world: World, intent: Intent) -> object:
        raise NotImplementedError

    def __repr__(self) -> str:
        """The code of this step, for a regression test."""
        values = [(it, getattr(self, it.name)) for it in fields(self)]
        required = [repr(value) for it, value in values if not hasattr(type(self), it.name)]
        given = [f"{it.name}={value!r}" for it, value in values if getattr(type(self), it.name, value) != value]
        return f"{type(self).__name__}({', '.join(required + given)})"


def _first_shard(now: Reading, folder: str) -> str:
    shards = (it for it in now.files if dirname(it) == folder and it.endswith(".distcp"))
    return min(shards, default=f"{folder}/__0_0.distcp")


def data_of(index: int) -> bytes:
    return payload(index, _WEIGHT_BYTES)


@action
class Save(Action):
    via: str
    folder: str
    persist_every: int | None = None
    ttl: bool = False
    keep_last: int | None = None
    large: bool = False
    """A slow origin needs longer than the TTL for it."""
    fault: Literal["death", "outage"] | None = None
    """What happens between the shards and the marker. The callback has no such point."""

    @property
    def meets_outage(self) -> bool:
        return self.outage or self.fault == "outage"

    def intent(self, now: Reading, data: bytes) -> Intent:
        saves = {self.folder: data}
        if self.via == "url-split":
            saves = {f"{self.folder}/model": data, f"{self.folder}/optimizer": data[::-1]}
        doomed = {path for folder in saves for path in now.within(folder) if LEFTOVER.search(path)}
        if self.via != "url-replace" and place_of(self.folder) != "disk":
            doomed -= {path for it in now.checkpoints.values() if it.lasts for path in it.files}
        if self.keep_last:
            doomed |= _prunable(now, dirname(self.folder), self.keep_last, {self.folder: number_of(self.folder)})
        intent = Intent(saves=saves, may_delete=doomed, has_ttl=self.ttl, is_replacement=self.via == "url-replace")
        intent.skips_upload = number_of(self.folder) % (self.persist_every or 1) != 0
        if self.meets_outage:
            # No other file of a save has the name that another save gives it.
            intent.may_hide = {it for it in now.within(self.folder) if MARKER.fullmatch(it) and now[it].state is None}
            intent.overwrites_hidden = intent.is_replacement
        return intent

    def perform(self, world: World, intent: Intent) -> None:
        run, step = dirname(self.folder), number_of(self.folder)
        timeout = TIMEOUT_IN_OUTAGE if self.meets_outage else world.timeout
        options = {"persist_every": self.persist_every, "ttl": TTL if self.ttl else None, "timeout": timeout}
        for folder, weights in intent.saves.items():
            contents = {"weights": weights, "ballast": bytes(_BALLAST_BYTES if self.large else 1)}
            if self.via == "callback":
                arguments = _trainer_arguments(world)
                for name, data in contents.items():
                    _write(world, Path(arguments.output_dir, f"checkpoint-{step}", name), data)
                callback = QuarryCallback(world.run(run), keep_last=self.keep_last, **options)
                callback.on_save(arguments, SimpleNamespace(global_step=step), None)
                continue
            if self.via == "writer":
                writer = QuarryWriter(world.run(run), step, **options)
            elif place_of(folder) == "disk":
                writer = dcp.FileSystemWriter(world.url(folder), sync_files=False)
            else:
                fs_options = world.fs_options | {"timeout": timeout, "replace_checkpoints": self.via == "url-replace"}
                writer = FsspecWriter(world.url(folder), **fs_options)
            if self.fault:
                self._disturb_finish(world, writer)
            state = {name: torch.frombuffer(bytearray(it), dtype=torch.uint8) for name, it in contents.items()}
            dcp.save(state, storage_writer=writer, no_dist=True, use_collectives=self.via != "url-ranks")

    def _disturb_finish(self, world: World, writer: dcp.StorageWriter) -> None:
        finish = writer.finish

        def disturbed(*arguments: Any, **keywords: Any) -> None:
            if self.fault == "death":
                raise InterruptedError("the job dies before its marker")
            with nullcontext() if self.outage else world.outage():
                finish(*arguments, **keywords)

        writer.finish = disturbed


@action
class Write(Action):
    """Puts a plain file. The front end `foreign` writes into the origin's folder, or the local one."""

    via: str
    path: str
    wait: bool = False
    large: bool = False
    never: bool = False
    ttl: bool = False

    def intent(self, now: Reading, data: bytes) -> Intent:
        if self.large:
            data += bytes(_BALLAST_BYTES)
        if self.via == "foreign":
            return Intent(writes={} if now.within(self.path) else {self.path: _foreign(self.path) + data})
        intent = Intent(writes={self.path: data}, is_by_name=True, has_ttl=self.ttl, skips_upload=self.never)
        return replace(intent, uploads={self.path}) if self.wait else intent

    def perform(self, world: World, intent: Intent) -> None:
        options = _put_options(self.never, self.ttl) | {"wait_for_origin": self.wait}
        for path, data in intent.writes.items():
            if self.via == "foreign":
                _write(world, Path(world.home(path)), data)
            elif self.via == "python":
                world.objects(path).put(key_of(path), data, timeout=world.timeout, **options)
            elif self.via == "fsspec":
                world.fs.pipe_file(world.url(path), data, **options)
            else:
                world.site.s3.put_object(**world.s3_name(path), Body=data)


@action
class Copy(Action):
    """Makes `target` a copy of `source`. A source that ends with `*` stands for its matches, which go into `target`."""

    via: str
    source: str
    target: str
    origin_only: bool = False
    never: bool = False
    ttl: bool = False

    def intent(self, now: Reading, data: bytes) -> Intent:
        copies = {}
        for root in self._roots(now.files):
            for path in sorted(now.within(root)):
                onto = self.target + path.removeprefix(root)
                into = self.target + path.removeprefix(dirname(root))
                copies[path] = [into if self.source.endswith("*") else onto]
                # fsspec's own rules drop folders from the name, depending on the matches and on the target.
                if self.via.startswith("fsspec") and self.source.endswith("*"):
                    copies[path] += [onto, f"{self.target}/{basename(path)}"]
                elif self.via.startswith("fsspec") and (root in now.files or self.via == "fsspec-list"):
                    # These sources are passed without a final slash, so they go into a target that is a folder.
                    copies[path].append(into)
        intent = Intent(
            copies=copies,
            is_move=isinstance(self, Move),
            # A copy of one file names the key that it replaces, as a put does.
            is_by_name=self.via == "gateway" or list(copies) == [self.source],
            is_by_gateway=self.via == "gateway",
            has_ttl=self.ttl,
            skips_upload=self.never,
            overwrites_hidden=True,
        )
        if self.via != "gateway" and not isinstance(self, Sync):
            intent.may_delete = _files_of_replaced_saves(now, copies)
        # The gateway's timeout outlasts the outage.
        if self.outage and self.via != "gateway":
            intent.may_hide = {path for path in intent.targets if now[path].state is None}
        return intent

    def _roots(self, paths: dict[str, object]) -> list[str]:
        if not self.source.endswith("*"):
            return [self.source]
        matches = (re.match(f"{re.escape(self.source[:-1])}[^/]*", it) for it in paths)
        return sorted({it[0] for it in matches if it})

    def perform(self, world: World, intent: Intent) -> None:
        if not intent.copies:
            raise FileNotFoundError(self.source)
        if self.via == "gateway":
            for source, (target,) in intent.copies.items():
                self._through_gateway(world, source, target, intent.is_move)
        elif self.via == "command":
            sources, target = map(world.url, self._roots(intent.copies)), world.url(self.target)
            paths = [*sources, f"{target}/"] if self.source.endswith("*") else ["-T", *sources, target]
            flags = self._flags() | {"include_origin_only": intent.is_move and self.origin_only}
            world.quarry("mv" if intent.is_move else "cp", "-r", *paths, **flags)
        else:
            self._through_fsspec(world, intent)

    def _flags(self) -> dict[str, object]:
        return {"upload": self.never and "never", "ttl": self.ttl and f"{TTL * 1000:.0f}ms"}

    def _through_gateway(self, world: World, source: str, target: str, is_move: bool) -> None:
        """Sends what `aws s3 cp`, `aws s3 mv` and rclone send."""
        if place_of(source) == "disk":
            file = Path(world.home(source))
            world.site.s3.put_object(**world.s3_name(target), Body=file.read_bytes())
            if is_move:
                file.unlink()
        else:
            world.site.s3.copy_object(**world.s3_name(target), CopySource=world.s3_name(source))
            if is_move:
                world.site.s3.delete_object(**world.s3_name(source))

    def _through_fsspec(self, world: World, intent: Intent) -> None:
        source, target = world.url(self.source), world.url(self.target)
        if self.via == "fsspec-files":
            paths = [world.url(it) for it in intent.copies], [world.url(it[0]) for it in intent.copies.values()]
        elif self.via == "fsspec-list" and self.source.endswith("*"):
            paths = [world.url(it) for it in self._roots(intent.copies)], f"{target}/"
        elif self.via == "fsspec-list":
            paths = [source], [target]
        elif self.source in intent.copies:
            paths = source, target
        else:
            paths = source if self.source.endswith("*") else f"{source}/", f"{target}/"
        call = world.fs.mv if intent.is_move else world.fs.copy
        if place_of(self.source) == "disk":
            call = world.fs.put
        elif place_of(self.target) == "disk":
            call = world.fs.get
        call(*paths, recursive=True, **_put_options(self.never, self.ttl))


def _files_of_replaced_saves(now: Reading, copies: dict[str, list[str]]) -> set[str]:
    pairs = [(source, it) for source, targets in copies.items() for it in targets if place_of(it) != "disk"]
    markers = [it for source, it in pairs if basename(it) == ".metadata" and now[it].data != now[source].data]
    files = {path for it in markers if it in now.files for path in now.within(dirname(it))}
    return {it for it in files if LEFTOVER.search(it) and not MARKER.fullmatch(it)}


@action
class Move(Copy):
    pass


@action
class Sync(Copy):
    delete: bool = False
    exclude: str | None = None

    def intent(self, now: Reading, data: bytes) -> Intent:
        intent = super().intent(now, data)
        intent.copies = {it: targets for it, targets in intent.copies.items() if self._covers(it, self.source)}
        if self.delete:
            intent.deletes = {it for it in now.within(self.target) - intent.targets if self._covers(it, self.target)}
            intent.awaits = self.target
        return intent

    def _covers(self, path: str, folder: str) -> bool:
        names = path.removeprefix(folder).split("/")[1:]
        return path != folder and not (self.exclude and fnmatch.filter(names, self.exclude))

    def perform(self, world: World, intent: Intent) -> None:
        flags = self._flags() | {"delete": self.delete, "include_origin_only": self.delete and self.origin_only}
        world.quarry("sync", world.url(self.source), world.url(self.target), exclude=self.exclude, **flags)


@action
class Delete(Action):
    """Deletes a file or a folder by its name."""

    via: str
    path: str
    origin_only: bool = False

    def intent(self, now: Reading, data: bytes) -> Intent:
        awaits = dirname(self.path) if self.via in ("command", "fsspec") else None
        return Intent(deletes=now.within(self.path), is_by_name=True, awaits=awaits)

    def perform(self, world: World, intent: Intent) -> None:
        if self.via == "command":
            world.quarry("rm", "-r", world.url(self.path), include_origin_only=self.origin_only)
        elif self.via == "fsspec":
            world.fs.rm(world.url(self.path), recursive=True)
        elif self.via == "gateway":
            for path in sorted(intent.deletes):
                world.site.s3.delete_object(**world.s3_name(path))
        else:
            options = {"include_origin_only": self.origin_only, "timeout": world.timeout}
            world.objects(self.path).delete_prefix(f"{key_of(self.path)}/", **options)
            world.objects(self.path).delete(key_of(self.path), **options)


@action
class Tidy(Action):
    """Deletes what failed saves and copies have left in the cluster, key by key. That must harm no checkpoint."""

    via: str
    folder: str

    def intent(self, now: Reading, data: bytes) -> Intent:
        left = {it for it in now.within(self.folder) if LEFTOVER.search(it) and now[it].state not in (None, "uploaded")}
        return Intent(may_delete=left.difference(*(it.files for it in now.checkpoints.values())))

    def perform(self, world: World, intent: Intent) -> None:
        for path in sorted(intent.may_delete):
            if self.via == "command":
                world.quarry("rm", world.url(path))
            elif self.via == "fsspec":
                world.fs.rm_file(world.url(path))
            elif self.via == "gateway":
                world.site.s3.delete_object(**world.s3_name(path))
            else:
                world.objects(path).delete(key_of(path), timeout=world.timeout)


@action
class Upload(Action):
    """Persists the keys of a file or a folder, whichever save has left them."""

    via: str
    path: str

    def intent(self, now: Reading, data: bytes) -> Intent:
        return Intent(uploads={it for it in now.within(self.path) if now[it].state is not None})

    def perform(self, world: World, intent: Intent) -> None:
        if not intent.uploads:
            raise FileNotFoundError(self.path)
        if self.via == "command":
            world.quarry("persist", *map(world.url, sorted(intent.uploads)))
        else:
            world.objects(self.path).persist(map(key_of, sorted(intent.uploads)), world.timeout)


@action
class Prune(Action):
    via: str
    run: str
    keep: int
    keep_every: int | None = None
    origin_only: bool = False
    no_grace: bool = False

    def intent(self, now: Reading, data: bytes) -> Intent:
        doomed = _prunable(now, self.run, self.keep, {})
        for checkpoint in now.of_run(self.run):
            folder = dirname(checkpoint.marker)
            marks = [it for it in now.within(folder) if dirname(it) == folder and it.endswith(".milestone")]
            is_marked = self.keep_every is None and checkpoint.is_plain and any(now[it].lasts for it in marks)
            if (is_marked or (self.keep_every and checkpoint.step % self.keep_every == 0)) and checkpoint.lasts:
                doomed -= checkpoint.files.keys()
        return Intent(may_delete=doomed)

    def perform(self, world: World, intent: Intent) -> None:
        options = {"keep_every": self.keep_every, "include_origin_only": self.origin_only}
        if self.via == "command":
            grace = self.no_grace and "1ms"
            world.quarry("checkpoint", "prune", world.url(self.run), keep=self.keep, grace=grace, **options)
        else:
            grace = 0 if self.no_grace else None
            world.run(self.run).keep_last(self.keep, grace=grace, timeout=world.timeout, **options)


def _prunable(now: Reading, run: str, keep: int, new: dict[str, int]) -> set[str]:
    """All files in the steps of a run, except the `keep` highest checkpoints and the files of other programs."""
    steps = now.steps(run)
    finished = {it: step for it, step in steps.items() if any(map(MARKER.fullmatch, now.within(it)))} | new
    paths = {path for folder in steps for path in now.within(folder) if path != folder}
    for checkpoint in now.of_run(run):
        if checkpoint.lasts and sum(step >= checkpoint.step for step in finished.values()) <= keep:
            paths -= checkpoint.files.keys()
    foreign = {it for it in paths if now[it].state is None and (now[it].data or b"").startswith(_foreign(it))}
    return paths - foreign


@action
class Rewind(Action):
    via: str
    run: str
    step: int
    origin_only: bool = False

    def intent(self, now: Reading, data: bytes) -> Intent:
        later = {path for it, step in now.steps(self.run).items() if step > self.step for path in now.within(it)}
        markers = {it.marker for it in now.of_run(self.run) if it.step > self.step}
        return Intent(deletes=markers, may_delete=later)

    def perform(self, world: World, intent: Intent) -> None:
        if self.via == "python":
            world.run(self.run).rewind(self.step, include_origin_only=self.origin_only, timeout=world.timeout)
        else:
            world.quarry("checkpoint", "rewind", world.url(self.run), self.step, include_origin_only=self.origin_only)


@action
class DeleteStep(Action):
    via: str
    run: str
    step: int
    origin_only: bool = False

    def intent(self, now: Reading, data: bytes) -> Intent:
        folders = {it for it, step in now.steps(self.run).items() if step == self.step}
        return Intent(deletes={path for it in folders for path in now.within(it)} - folders, is_by_name=True)

    def perform(self, world: World, intent: Intent) -> None:
        if self.via == "command":
            world.quarry("checkpoint", "rm", world.url(self.run), self.step, include_origin_only=self.origin_only)
        else:
            world.run(self.run).delete(self.step, include_origin_only=self.origin_only, timeout=world.timeout)


@action
class Persist(Action):
    via: str
    run: str
    step: int

    def intent(self, now: Reading, data: bytes) -> Intent:
        folders = [it for it, step in now.steps(self.run).items() if step == self.step]
        own = [it for it in now.of_run(self.run) if it.is_plain and [dirname(it.marker)] == folders]
        return Intent(uploads={path for it in own for path in it.files})

    def perform(self, world: World, intent: Intent) -> None:
        if self.via == "command":
            world.quarry("checkpoint", "persist", world.url(self.run), self.step, wait=f"{TIMEOUT}s")
        else:
            world.run(self.run).persist(self.step, TIMEOUT)


@action
class Resume(Action):
    via: str
    run: str

    def perform(self, world: World, intent: Intent) -> tuple[int | None, bytes | None]:
        """Returns the latest step, and its weights if the front end loads them."""
        run = world.run(self.run)
        if self.via == "python":
            latest = run.latest(strict=True, timeout=world.timeout)
            return latest.step if latest else None, None
        if self.via == "dcp":
            state = {"weights": torch.zeros(_WEIGHT_BYTES, dtype=torch.uint8)}
            return load_latest(state, run, timeout=world.timeout), bytes(state["weights"].tolist())
        if self.via == "callback":
            folder = QuarryCallback(run, timeout=world.timeout).download(_trainer_arguments(world))
            return (number_of(folder), Path(folder, "weights").read_bytes()) if folder else (None, None)
        try:
            return number_of(world.quarry("checkpoint", "ls", "--latest", world.url(self.run)).rstrip("/\n")), None
        except CommandError as error:
            if error.code != 3:
                raise
        return None, None


@action
class Clear(Action):
    """Leaves the objects of a namespace to its origin, as a rebuilt cluster does."""

    place: str

    def perform(self, world: World, intent: Intent) -> None:
        world.site.client.clear_namespace(world.objects(self.place).name)


@action
class Wait(Action):
    """Lets the TTLs end and the uploads arrive. The driver waits, since only the oracle knows which uploads can."""

    def perform(self, world: World, intent: Intent) -> None:
        pass


def _put_options(never: bool, ttl: bool) -> dict[str, Any]:
    return ({"upload": "never"} if never else {}) | ({"ttl": TTL} if ttl else {})


def _foreign(path: str) -> bytes:
    """The start of another program's file. It has the path, because a copy that Quarry makes is Quarry's own."""
    return f"another program wrote {path}: ".encode()


def number_of(folder: str) -> int:
    return int(re.fullmatch(STEP, basename(folder))[1])


def _trainer_arguments(world: World) -> SimpleNamespace:
    return SimpleNamespace(output_dir=tempfile.mkdtemp(dir=world.scratch), local_process_index=0)


def _write(world: World, file: Path, data: bytes) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    (world.scratch / "draft").write_bytes(data)
    (world.scratch / "draft").rename(file)
