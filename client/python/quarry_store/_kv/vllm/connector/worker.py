"""Runs one rank's loads and stores through its pool.

    load    Quarry -> rows -> device
    store   device -> rows -> Quarry

The network never accesses the device's blocks. A job can therefore be given up at any time, and **the forward pass
never waits for the network**. Jobs advance only in vLLM's calls, of which each step has at least two.

A row belongs to one piece, from the start of its first stage to the end of its last.
"""

import time
from collections import Counter
from collections.abc import Iterable
from itertools import count
from typing import Any

from vllm.v1.kv_offload.base import DevicePointers, OffloadingWorker, TransferResult
from vllm.v1.kv_offload.cpu.common import CPULoadStoreSpec
from vllm.v1.kv_offload.cpu.worker import CPUOffloadingWorker

from ...._core.unused import UnusedCause
from ....blocks import Queue
from ...faults import contained
from ...pace import LoadRate
from .jobs import Job, Piece
from .layout import Layout, Names
from .metrics import DROPPED, Counters
from .pool import Pool
from .settings import Settings

_PIECE_BYTES = 32 << 20
# The client takes 1,024 jobs of a kind.
_PIECES_MAX = 1000


class Worker(OffloadingWorker):
    """`caches` are the rank's `CanonicalKVCaches`."""

    def __init__(self, settings: Settings, layout: Layout, caches: Any) -> None:
        self.layout = layout
        self.pool = Pool(layout, caches, settings.blocks_per_chunk, settings.pool_rows(layout.row_bytes))
        self._copier = CPUOffloadingWorker(self.pool)
        self.client = settings.connect()
        self.client.register(self.pool.memory)
        self.counters = Counters(self.client.namespace, self.client.stats)
        self.counters.add(DROPPED, amount=0)

        self._shards = [it.encode() for it in layout.shards]
        self._piece_chunks = max(min(_PIECE_BYTES // layout.row_bytes, self.pool.rows // 4), 1)
        # A stalled direction leaves a quarter to the other.
        self._share_rows = self.pool.rows * 3 // 4
        self._free_rows = list(reversed(range(self.pool.rows)))
        # By whether they are of loads.
        self._used_rows: Counter[bool] = Counter()
        self._pieces: Counter[bool] = Counter()

        self._jobs: dict[int, Job] = {}
        self._queue: Queue[Piece] = Queue()
        self._copies: dict[int, list[Piece]] = {}
        self._copy_ids = count()
        self._load_rate = LoadRate()
        self._loading_pieces = 0
        self._was_loading = False

    def submit_store(self, job_id: int, device_ptrs: DevicePointers, dst_spec: Names) -> bool:
        return self._submit(job_id, dst_spec, device_ptrs, is_load=False)

    def submit_load(self, job_id: int, src_spec: Names, device_ptrs: DevicePointers, expedited: bool = False) -> bool:
        return self._submit(job_id, src_spec, device_ptrs, is_load=True)

    def get_finished(self) -> list[TransferResult]:
        self._advance()
        now, results = time.monotonic(), []
        for job_id, job in list(self._jobs.items()):
            if job.is_finished:
                del self._jobs[job_id]
                results.append(TransferResult(job_id, not job.has_failed, job.moved_bytes, now - job.began))
        return results

    def make_compute_wait(self, job_ids: set[int]) -> None:
        self._copier.make_compute_wait(self._fence(job_ids))

    def wait(self, job_ids: set[int]) -> None:
        self._copier.wait(self._fence(job_ids))

    def leave_device(self) -> None:
        """Ends all access to the device's blocks."""
        self.wait(set(self._jobs))

    def shutdown(self) -> None:
        self.client.close()
        self._copier.shutdown()

    def _submit(self, job_id: int, spec: Names, device: DevicePointers, *, is_load: bool) -> bool:
        job = self._new_job(spec, device, is_load=is_load)
        if job is None:
            return False
        self._jobs[job_id] = job
        self._advance()
        return True

    @contained()
    def _new_job(self, spec: Names, device: DevicePointers, *, is_load: bool) -> Job | None:
        return Job(
            spec,
            device,
            (lambda _: True) if is_load else self.layout.is_writer,
            is_load=is_load,
            began=time.monotonic(),
            blocks_per_chunk=self.pool.blocks_per_chunk,
            piece_chunks=self._piece_chunks,
        )

    def _fence(self, job_ids: set[int]) -> set[int]:
        """vLLM is about to reuse these jobs' blocks. Drops what has no rows, and returns the copies to wait for."""
        self._collect()
        jobs = [job for job_id, job in self._jobs.items() if job_id in job_ids]
        self._start(it for it in jobs if not it.is_load)
        for job in jobs:
            if job.is_load:
                self._give_up_load(job, "aborted")
            elif job.waiting:
                self.counters.add(DROPPED, amount=sum(len(it.chunks) for it in job.waiting) * len(self._shards))
                job.give_up()
        return {copy for job in jobs for copy in job.copies}

    def _advance(self) -> None:
        self._collect()
        self._give_up_slow_loads()
        # Stores go first, because their blocks may be reused, whereas loads can wait.
        self._start(it for it in self._jobs.values() if not it.is_load)
        self._start(it for it in self._jobs.values() if it.is_load)
        if not self._was_loading:
            self._observe_loads()

    def _start(self, jobs: Iterable[Job]) -> None:
        """Gives rows to the waiting pieces of one direction, in their order."""
        for job in (it for it in jobs if it.waiting):
            pieces = []
            while job.waiting and self._fits(job.waiting[0]):
                pieces.append(piece := job.waiting.popleft())
                piece.rows = [self._free_rows.pop() for _ in piece.chunks]
                self._used_rows[job.is_load] += len(piece.rows)
                self._pieces[job.is_load] += 1

            (self._transfer if job.is_load else self._copy)(pieces)
            if job.waiting:
                return

    def _fits(self, piece: Piece) -> bool:
        is_load = piece.job.is_load
        room = min(len(self._free_rows), self._share_rows - self._used_rows[is_load])
        return len(piece.chunks) <= room and self._pieces[is_load] < _PIECES_MAX

    def _collect(self) -> None:
        """Moves each piece whose transfer or copy has ended to its next stage."""
        loaded = []
        for piece, outcome in self._queue.drain():
            job = piece.job
            job.transfers -= 1
            job.unmoved_chunks -= len(piece.chunks)
            job.moved_bytes += sum(outcome.ok) * self.layout.value_bytes[piece.group.group_idx]
            self._loading_pieces -= job.is_load
            self.counters.mark_changed()
            if not all(outcome.ok):
                self._fail([piece])
            elif job.is_load:
                loaded.append(piece)
            else:
                self._release([piece])
        if self._was_loading:
            self._observe_loads()
        self._release([it for it in loaded if it.job.has_failed])
        self._copy([it for it in loaded if not it.job.has_failed])

        # An exception means that the device may still write to its blocks. vLLM must see it, and end the engine.
        for result in self._copier.get_finished():
            pieces = self._copies.pop(result.job_id)
            job = pieces[0].job
            job.copies.remove(result.job_id)
            if result.fatal:
                # The device may still write to these rows, so they never become free.
                for piece in pieces:
                    self._used_rows[job.is_load] -= len(piece.rows)
                    piece.rows = []
            if not result.success:
                self._fail(pieces)
            else:
                (self._release if job.is_load else self._transfer)(pieces)

    def _copy(self, pieces: list[Piece]) -> None:
        """Starts few copies, because vLLM plans each one layer by layer, in the thread that drives the device."""
        batches: dict[tuple[Job, int], list[Piece]] = {}
        for piece in sorted(pieces, key=lambda it: it.chunks[0]):
            batches.setdefault((piece.job, piece.group.group_idx), []).append(piece)

        for (job, _), batch in batches.items():
            copy_id = next(self._copy_ids)
            if self._submit_copy(copy_id, job, batch):
                self._copies[copy_id] = batch
                job.copies.add(copy_id)
            else:
                self._fail(batch)

    @contained(lambda *_: False)
    def _submit_copy(self, copy_id: int, job: Job, pieces: list[Piece]) -> bool:
        rows, device = CPULoadStoreSpec([row for it in pieces for row in it.rows]), job.pointers(pieces)
        if job.is_load:
            return bool(self._copier.submit_load(copy_id, rows, device))
        return bool(self._copier.submit_store(copy_id, device, rows))

    def _transfer(self, pieces: list[Piece]) -> None:
        for piece in pieces:
            if self._submit_transfer(piece):
                piece.job.transfers += 1
                self._loading_pieces += piece.job.is_load
            else:
                self._fail([piece])

    @contained(lambda *_: False)
    def _submit_transfer(self, piece: Piece) -> bool:
        names = [name + shard for name in piece.names for shard in self._shards]
        values = [value for row in piece.rows for value in self.pool.values(row, piece.group.group_idx)]
        self._queue.submit((self.client.load if piece.job.is_load else self.client.store)(names, values), piece)
        return True

    def _fail(self, pieces: list[Piece]) -> None:
        """The pieces are of one job. Its later chunks are of no use after a gap."""
        self._release(pieces)
        job = pieces[0].job
        if job.is_load:
            self._give_up_load(job, "load_failed")
        else:
            job.give_up()

    def _release(self, pieces: list[Piece]) -> None:
        for piece in pieces:
            self._free_rows += piece.rows
            self._used_rows[piece.job.is_load] -= len(piece.rows)
            self._pieces[piece.job.is_load] -= 1

    def _give_up_load(self, job: Job, cause: UnusedCause) -> None:
        """vLLM then computes the whole hit."""
        if not job.has_failed:
            job.give_up()
            self.client.count_unused(cause, job.chunks * len(self._shards))
            self.counters.mark_changed()

    def _give_up_slow_loads(self) -> None:
        now = time.monotonic()
        for job in self._jobs.values():
            size_bytes = job.unmoved_chunks * self.layout.row_bytes
            if job.seconds is not None and size_bytes and self._load_rate.exceeds(now, size_bytes, job.seconds):
                self._give_up_load(job, "late")

    @contained()
    def _observe_loads(self) -> None:
        """Only the network's time counts, and not that in which pieces wait for the device or for a call."""
        was_loading, self._was_loading = self._was_loading, self._loading_pieces > 0
        if (was_loading or self._was_loading) and (connection := self.client.stats().connection):
            self._load_rate.observe(time.monotonic(), connection.read_bytes, is_loading=self._was_loading)
