"""A callback for the Trainer of Hugging Face Transformers, which itself saves only to local folders.

A save puts the Trainer's files into a subfolder of the step with a unique name. It then puts `.metadata`, which here is
a list of those files in JSON. `Ranks.on_first` runs a function on the first rank, and `on_each` on every rank. Both
wait for all ranks, and give them all the result.
"""

import json
import os
import re
import secrets
import time
import warnings
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any

from transformers import TrainerCallback
from transformers.trainer_utils import PREFIX_CHECKPOINT_DIR

from ._checkpoints.folder import METADATA, TIMEOUT, Folder, put_options
from ._checkpoints.saves import unique_name
from ._core.ranks import Ranks
from ._native import Rules
from ._object_stat import ObjectStat
from ._objects.options import PutOptions, Seconds, ttl_seconds
from ._objects.run import Checkpoint, Run
from .errors import InvalidArgumentError, ObjectNotFoundError, QuarryError, UploadTimeoutError

_STATE = "trainer_state.json"


class QuarryCallback(TrainerCallback):
    """Copies each checkpoint of a Trainer to a step of `run`, and `download` fetches the newest one.

    `keep_last` and `keep_every` prune the run after each save, as `Run.keep_last` does with `include_origin_only`. The
    best model stays. The other options are those of `quarry_store.dcp.QuarryWriter`, but `persist_every` also uploads
    the last save, and each best model if the Trainer has `load_best_model_at_end`.
    """

    def __init__(
        self,
        run: Run,
        *,
        keep_last: int | None = None,
        keep_every: int | None = None,
        persist_every: int | None = None,
        ttl: Seconds | None = None,
        copies: int | None = None,
        timeout: float = TIMEOUT,
    ) -> None:
        if keep_last is not None and keep_last < 1:
            raise InvalidArgumentError(f"keep_last must be positive, found {keep_last}")
        if keep_every is not None and (keep_every < 0 or keep_last is None):
            raise InvalidArgumentError(f"keep_every needs keep_last and must not be negative, found {keep_every}")
        self._run = run
        self._keep_last = keep_last
        self._keep_every = keep_every
        self._settings = (persist_every, ttl_seconds(ttl), copies)
        self._timeout = timeout
        self._saved_step: int | None = None
        self._is_upload_skipped = False
        # A wrong option should fail now, not after hours of training.
        put_options(Folder.of(run, 0, timeout), 0, *self._settings)

    def download(self, args: Any, *, strict: bool = True) -> str | None:
        """Copies the newest checkpoint and the best one into the `output_dir` of the `TrainingArguments` on every host.

        Returns the folder for `resume_from_checkpoint`, or `None` if the run has no checkpoint. If all are broken, this
        raises `LostError`; without `strict` it warns and returns `None`. All ranks must call it.
        """
        is_first_of_host = args.local_process_index == 0
        ranks = Ranks()

        def fetch(checkpoint: Checkpoint) -> Path:
            folder = Folder.of(self._run, checkpoint, self._timeout)
            local = _local_folder(args, checkpoint.step)
            ranks.on_each(lambda: _download(folder, local) if is_first_of_host else None)
            return local

        latest = ranks.on_first(lambda: self._run.latest(strict=strict, timeout=self._timeout))
        if latest is None:
            return None
        local = fetch(latest)
        if best := ranks.on_first(lambda: self._find_best(latest, local)):
            path = local if best == latest else fetch(best)
            ranks.on_each(lambda: _set_best(local, path) if is_first_of_host else None)
        return str(local)

    def on_train_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        # Another `train` may reach the same step with other weights.
        self._saved_step = None
        self._is_upload_skipped = False

    def on_save(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        step = state.global_step
        # The Trainer saves twice if its last step also ends an epoch.
        if step == self._saved_step:
            return
        folder = Folder.of(self._run, step, self._timeout)
        local = _local_folder(args, step)
        ranks = Ranks()
        # This is also the barrier after which all ranks have written their files. Their states may differ.
        save, best = ranks.on_first(lambda: (_begin(folder), _best_step(vars(state))))
        options = put_options(folder, step, *self._settings)
        is_needed_at_end = best == step and getattr(args, "load_best_model_at_end", False)
        if options.get("upload") == "never" and (is_needed_at_end or getattr(control, "should_training_stop", False)):
            options.update({"upload": "auto", "ttl": None})
        began = time.monotonic()
        seen = ranks.on_each(lambda: _files(local) if args.local_process_index == 0 else [])
        # Hosts may or may not share the folder. The first one that sees a file puts it.
        own = sorted(set(seen[ranks.rank]).difference(*seen[: ranks.rank]))
        put = ranks.on_each(lambda: [_put(folder, f"{save}/{name}", local / name, options) for name in own])

        def commit() -> None:
            files = sorted({name for names in seen for name in names})
            if not files:
                raise FileNotFoundError(f"the Trainer has saved no files in {local}")
            index = json.dumps({"folder": save, "files": files}).encode()
            marker = options.copy()
            if best is not None:
                # Every prune reads this, also that of another process.
                marker["metadata"] = {**(options.get("metadata") or {}), Rules.BEST_STEP: str(best)}
            folder.commit(index, [part for parts in put for part in parts], marker, time.monotonic() - began)
            self._prune()

        ranks.on_first(commit)
        self._saved_step = step
        self._is_upload_skipped = options.get("upload") == "never"

    def on_train_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Starts the upload of the last save, if `persist_every` has skipped it."""
        if self._saved_step is None or not self._is_upload_skipped or Ranks().rank != 0:
            return
        try:
            # The cluster finishes the upload, as after any save.
            with suppress(UploadTimeoutError):
                self._run.persist(self._saved_step, timeout=0)
        except QuarryError as error:
            # An exception would keep the script from saving its final model.
            message = f"step {self._saved_step} is only in the cluster, until Run.persist uploads it: {error}"
            warnings.warn(message, RuntimeWarning, stacklevel=1)

    def _find_best(self, latest: Checkpoint, local: Path) -> Checkpoint | None:
        step = _best_step(json.loads((local / _STATE).read_bytes())) if (local / _STATE).exists() else None
        if step is None:
            return None
        for checkpoint in [latest] if step == latest.step else self._run.steps(timeout=self._timeout):
            if checkpoint.step == step and checkpoint.state == "complete":
                return checkpoint
        message = f"the best model, of step {step}, cannot be downloaded: the Trainer may end with a worse one"
        warnings.warn(message, RuntimeWarning, stacklevel=1)
        return None

    def _prune(self) -> None:
        try:
            if self._keep_last:
                self._run.keep_last(self._keep_last, keep_every=self._keep_every, include_origin_only=True)
        except QuarryError as error:
            warnings.warn(f"old checkpoints stay until the next save: {error}", RuntimeWarning, stacklevel=1)


def _local_folder(args: Any, step: int) -> Path:
    return Path(args.output_dir) / f"{PREFIX_CHECKPOINT_DIR}-{step}"


def _best_step(state: dict[str, Any]) -> int | None:
    """The step of the best checkpoint in the fields of a `TrainerState`."""
    # The best evaluation may have had no save, so the path comes first. The Trainer drops one that it cannot find.
    match = re.search(rf"{PREFIX_CHECKPOINT_DIR}-(\d+)/?$", state.get("best_model_checkpoint") or "")
    return int(match[1]) if match else state.get("best_global_step")


def _set_best(local: Path, best: Path) -> None:
    """Points the saved state to the best checkpoint, since the `output_dir` may have changed."""
    state = json.loads((local / _STATE).read_bytes())
    if state.get("best_model_checkpoint") != str(best):
        _write(local, _STATE, [json.dumps(state | {"best_model_checkpoint": str(best)}, indent=2).encode()])


def _begin(folder: Folder) -> str:
    folder.check_free()
    return unique_name()


def _files(local: Path) -> list[str]:
    return [path.relative_to(local).as_posix() for path in local.rglob("*") if path.is_file()]


def _put(folder: Folder, name: str, path: Path, options: PutOptions) -> ObjectStat:
    return folder.objects.put_file(folder.key(name), path, **options)


def _download(folder: Folder, local: Path) -> None:
    data = folder.objects.get(folder.key(METADATA), timeout=folder.timeout)
    if data is None:
        raise ObjectNotFoundError(f"{folder.url} was deleted")
    try:
        index = json.loads(data)
        save = index["folder"]
        names = index["files"]
    except (ValueError, LookupError, TypeError):
        raise InvalidArgumentError(f"{folder.url} was not saved by this callback") from None
    for name in names:
        if Path(name).is_absolute() or ".." in Path(name).parts:
            raise InvalidArgumentError(f"{folder.url} names a file outside its folder: {name!r}")
        _write(local, name, folder.objects.stream(folder.key(f"{save}/{name}"), timeout=folder.timeout))
    # They may be of an earlier save of this step, and the Trainer prefers some names to others.
    if others := sorted(set(_files(local)).difference(names)):
        message = f"{local} has {len(others)} files that {folder.url} lacks, such as {others[0]}"
        warnings.warn(message, RuntimeWarning, stacklevel=1)


def _write(local: Path, name: str, chunks: Iterable[bytes | memoryview]) -> None:
    (local / name).parent.mkdir(parents=True, exist_ok=True)
    # Hosts that share the folder write the same files at once.
    partial = local.with_name(f".quarry-{secrets.token_hex(8)}")
    try:
        with partial.open("wb") as file:
            file.writelines(chunks)
        os.replace(partial, local / name)
    finally:
        partial.unlink(missing_ok=True)
