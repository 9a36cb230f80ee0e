"""A scale model of a vLLM server with Qwen3-8B on one card of 80 GB, and the connector's pool or a CPU tier of 16 GiB.

The scheduler, connectors and tiers are vLLM's own, and hold as many tokens as in that server. By default, a block has
4 KiB instead of 2.25 MiB. The GPU is a sleep, and a worker that checks every chunk which it is given.
"""

import gc
import time
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from vllm_rig import BLOCK_TOKENS, Engine, attention, documented_config, model_config, new_core

BLOCK_BYTES = 4096
HEADS = 8
CPU_BLOCKS = 7281
GPU_BLOCKS = 24000
STEP_TOKENS = 8192
STEP_SECONDS = 0.01
# vLLM pauses this long after a step without work for the GPU.
IDLE_SECONDS = 0.001
TOKENS_PER_SECOND = 30000
REPLY_TOKENS = 8
MODEL_TOKENS = 1 << 18
PROMPT_TOKENS_MAX = MODEL_TOKENS - BLOCK_TOKENS
STALL_SECONDS = 600


@dataclass
class Log:
    cached_tokens: int = 0
    waits: list[float] = field(default_factory=list)
    """For each request, the seconds until its first token."""
    longest_step: float = 0.0
    """The CPU seconds of the scheduler's thread."""


class Server:
    """`store` has the connector's settings, or with a "type" a secondary tier's JSON. None stands for no store."""

    def __init__(
        self, model: Path, store: dict[str, object] | None, blocks_per_chunk: int, block_bytes: int = BLOCK_BYTES
    ) -> None:
        def adjust(config: Any) -> None:
            config.scheduler_config.max_num_batched_tokens = STEP_TOKENS
            config.scheduler_config.max_num_scheduled_tokens = STEP_TOKENS
            config.scheduler_config.max_num_seqs = 1024

        config = model_config(model, max_model_len=MODEL_TOKENS)
        layers = [attention(heads=HEADS, head_size=block_bytes // (BLOCK_TOKENS * HEADS * 4))]
        gpu_bytes = GPU_BLOCKS * block_bytes
        sizes: dict[str, object] = {"blocks_per_chunk": blocks_per_chunk}
        self.engine: Engine
        if store is None or "type" in store:
            sizes |= {"cpu_bytes_to_use": CPU_BLOCKS * block_bytes, "secondary_tiers": [store]}
            transfer = documented_config(0, {}, sizes) if store else None
            self.engine = Engine(new_core(config, layers, transfer, adjust, gpu_bytes))
        else:
            # vLLM 0.34 and 0.35 cannot import this.
            import vllm_ranks_rig

            # This is the default, without its minimum of 1 GiB.
            sizes["pool_bytes"] = 4 * (STEP_TOKENS // BLOCK_TOKENS + blocks_per_chunk) * block_bytes
            transfer = vllm_ranks_rig.documented_config(store | sizes)
            # A copy waits for the running step, and then takes a small part of one.
            self.engine = vllm_ranks_rig.Ranks(config, layers, transfer, adjust, gpu_bytes, lag=0)
            self.engine.ranks[0].touch_memory()
        # vLLM does the same after its start.
        gc.freeze()

    def close(self) -> None:
        self.engine.close()
        gc.unfreeze()

    def serve(self, prompts: Sequence[Sequence[int]], users: int, log: Log) -> None:
        """Each user sends the next prompt as soon as the last is answered. Returns when the stores have ended too."""
        scheduler = self.engine.scheduler
        # A real server hashes prompts outside the scheduler's thread.
        unsent = deque(self.engine.request(prompt, REPLY_TOKENS) for prompt in prompts)
        sent_at: dict[Any, float] = {}
        answered_at = time.monotonic()
        while unsent or scheduler.has_requests():
            while unsent and scheduler.get_num_unfinished_requests() < users:
                sent_at[unsent[0]] = time.monotonic()
                scheduler.add_request(unsent.popleft())

            log.longest_step = max(log.longest_step, self._step())

            for request in [it for it in sent_at if it.num_output_tokens]:
                answered_at = time.monotonic()
                log.waits.append(answered_at - sent_at.pop(request))
                log.cached_tokens += self.engine.cached_tokens[request.request_id]
            if time.monotonic() - answered_at > STALL_SECONDS:
                raise TimeoutError(f"the server has answered no request for {STALL_SECONDS} s")

    def _step(self) -> float:
        began = time.thread_time()
        plan = self.engine.scheduler.schedule()
        seconds = time.thread_time() - began

        tokens = plan.total_num_scheduled_tokens
        done_at = time.monotonic() + (STEP_SECONDS + tokens / TOKENS_PER_SECOND if tokens else IDLE_SECONDS)
        output = self.engine.execute(plan, done_at)

        began = time.thread_time()
        self.engine.scheduler.update_from_output(plan, output)
        return seconds + time.thread_time() - began
