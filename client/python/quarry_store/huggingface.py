"""A callback for the Trainer of Hugging Face Transformers, which itself saves only to local folders."""

import json
import os
import secrets
import time
import warnings
from pathlib import Path
from typing import Any

from transformers import TrainerCallback
from transformers.trainer_utils import PREFIX_CHECKPOINT_DIR

from ._object_stat import ObjectStat
from ._objects.options import PutOptions, Seconds
from ._objects.run import Run
from .dcp._folder import METADATA, TIMEOUT, Folder, put_options, unique_name
from .dcp._ranks import Ranks
from .errors import InvalidArgumentError, ObjectNotFoundError, QuarryError


class QuarryCallback(TrainerCallback):
    """Copies each checkpoint of a Trainer to a step of `run`, and `download` fetches the newest one.

    `keep_last` prunes the run after each save. The other options are those of `quarry_store.dcp.QuarryWriter`.
    """

    def __init__(
        self,
        run: Run,
        *,
        keep_last: int | None = None,
        persist_every: int | None = None,
        hold: Seconds | None = None,
        copies: int | None = None,
        timeout: float = TIMEOUT,
    ) -> None:
        if keep_last is not None and keep_last < 1:
            raise InvalidArgumentError(f"keep_last must be positive, found {keep_last}")
        self._run = run
        self._keep_last = keep_last
        self._settings = (persist_every, hold, copies)
        self._timeout = timeout
        self._saved: int | None = None
        # A wrong option should fail now, not after hours of training.
        put_options(Folder.of(run, 0, timeout), 0, *self._settings)

    def download(self, args: Any) -> str | None:
        """Copies the newest checkpoint into the `output_dir` of the `TrainingArguments` on every host.

        Returns its folder for `resume_from_checkpoint`, or `None` if the run has none. All ranks must call it.
        """
        is_first_of_host = args.local_process_index == 0
        ranks = Ranks()
        latest = ranks.on_first(lambda: self._run.latest(timeout=self._timeout))
        if latest is None:
            return None
        folder, local = Folder.of(self._run, latest, self._timeout), _local_folder(args, latest.step)
        ranks.on_each(lambda: _download(folder, local) if is_first_of_host else None)
        return str(local)

    def on_save(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        step = state.global_step
        # The Trainer saves twice if its last step also ends an epoch.
        if step == self._saved:
            return
        folder, local, ranks = Folder.of(self._run, step, self._timeout), _local_folder(args, step), Ranks()
        options = put_options(folder, step, *self._settings)
        # This is also the barrier after which all ranks have written their files.
        save = ranks.on_first(lambda: _begin(folder))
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
            folder.commit(index, [part for parts in put for part in parts], options, time.monotonic() - began)
            self._prune()

        ranks.on_first(commit)
        self._saved = step

    def _prune(self) -> None:
        try:
            if self._keep_last:
                self._run.keep_last(self._keep_last, include_origin_only=True)
        except QuarryError as error:
            warnings.warn(f"old checkpoints stay until the next save: {error}", RuntimeWarning, stacklevel=1)


def _local_folder(args: Any, step: int) -> Path:
    return Path(args.output_dir) / f"{PREFIX_CHECKPOINT_DIR}-{step}"


def _begin(folder: Folder) -> str:
    folder.check_free()
    return unique_name()


def _files(local: Path) -> list[str]:
    return [path.relative_to(local).as_posix() for path in local.rglob("*") if path.is_file()]


def _put(folder: Folder, name: str, path: Path, options: PutOptions) -> ObjectStat:
    return folder.objects.host_write(folder.key(name), path, **options)


def _download(folder: Folder, local: Path) -> None:
    data = folder.objects.get(folder.key(METADATA), timeout=folder.timeout)
    if data is None:
        raise ObjectNotFoundError(f"{folder.url} was deleted")
    try:
        index = json.loads(data)
        save, names = index["folder"], index["files"]
    except (ValueError, LookupError, TypeError):
        raise InvalidArgumentError(f"{folder.url} was not saved by this callback") from None
    for name in names:
        if Path(name).is_absolute() or ".." in Path(name).parts:
            raise InvalidArgumentError(f"{folder.url} names a file outside its folder: {name!r}")
        (local / name).parent.mkdir(parents=True, exist_ok=True)
        # Hosts that share the folder write the same files at once.
        partial = local.with_name(f".quarry-{secrets.token_hex(8)}")
        try:
            with partial.open("wb") as file:
                file.writelines(folder.objects.stream(folder.key(f"{save}/{name}"), timeout=folder.timeout))
            os.replace(partial, local / name)
        finally:
            partial.unlink(missing_ok=True)
