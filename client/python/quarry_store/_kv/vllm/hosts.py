"""Gathers the evidence of the model's files from every host of one vLLM engine.

Each worker loads the files of its own host, where the same path may hold other weights. The files are evidence only if
they are equal on all hosts. Otherwise `Weights` falls back to the sum of the tensors.
"""

import logging
import os
import time
import uuid
from collections.abc import Collection, Mapping
from concurrent.futures import Future
from pathlib import Path
from typing import Any

from ..identity.sharing import Evidence
from .evidence import examine_files, locations

# A call of the workers waits for their running step, which stalls the GPU for a moment.
_POLL_SECONDS = 1.0
_CALL_SECONDS_MAX = 300.0

_logger = logging.getLogger("quarry_store.keys")


def view_of_files(config: Any) -> str:
    """Equal for two processes only if they have loaded the same files, in the same launch."""
    try:
        mounts = [Path("/proc/sys/kernel/random/boot_id").read_text(), os.readlink("/proc/self/ns/mnt"), os.getcwd()]
    except OSError:
        return uuid.uuid4().hex
    return repr([mounts, locations(config), config.instance_id])


class Hosts:
    """`views` has each rank's `view_of_files`. One process for each view reads the files, in the background."""

    def __init__(self, config: Any, views: Mapping[int, str]) -> None:
        readers = {view: rank for rank, view in sorted(views.items(), reverse=True)}
        own_rank = readers.pop(view_of_files(config), None)
        self._own = {} if own_rank is None else {own_rank: examine_files(config)}
        self._remote_ranks = set(readers.values())
        self._polled_at: float | None = None
        self.files: Future[Evidence] = Future() if self._remote_ranks else next(iter(self._own.values()))
        """If there are other hosts, only `poll` completes it."""

    @property
    def are_several(self) -> bool:
        """Whether a worker may see other files than the scheduler does."""
        return bool(self._remote_ranks)

    def poll(self, core: Any) -> None:
        """Starts the other hosts' reading, or collects its results. It does not wait for them."""
        if self.files.done() or not self.are_several:
            return
        if self._polled_at is not None and time.monotonic() - self._polled_at < _POLL_SECONDS:
            return

        try:
            replies = core.model_executor.collective_rpc(_examine_worker, _CALL_SECONDS_MAX, (self._remote_ranks,))
        except Exception as error:
            self.files.set_result(Evidence(gap=f"Its workers cannot examine their files: {error!r}."))
            return
        self._polled_at = time.monotonic()

        found = dict(it for it in replies if it is not None)
        found.update((rank, it.result()) for rank, it in self._own.items() if it.done())
        if len(found) == len(self._remote_ranks) + len(self._own):
            self.files.set_result(_of_all_hosts(found))


def _examine_worker(worker: Any, ranks: Collection[int]) -> tuple[int, Evidence] | None:
    """Runs in each worker. Returns None until one of `ranks` has read its files."""
    rank = worker.vllm_config.parallel_config.rank
    if rank not in ranks:
        return None
    if not hasattr(worker, "quarry_files"):
        worker.quarry_files = examine_files(worker.vllm_config)
    return (rank, worker.quarry_files.result()) if worker.quarry_files.done() else None


def _of_all_hosts(found: Mapping[int, Evidence]) -> Evidence:
    if gaps := [it for it in found.values() if it.gap]:
        sentences = " ".join(dict.fromkeys(it.gap for it in gaps))
        return Evidence(gap=sentences, allows_name=all(it.allows_name for it in gaps))

    (first_rank, first), *others = sorted(found.items())
    for rank, evidence in others:
        if evidence != first:
            gap = f"The model's files differ between the hosts of ranks {first_rank} and {rank}."
            _logger.warning("%s This engine shares only with those that have loaded the same tensors.", gap)
            return Evidence(gap=gap)
    return first
