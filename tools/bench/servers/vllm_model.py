"""A scale model of a vLLM server with Qwen3-8B on one card of 80 GB, and the guide's CPU tier of 16 GiB.

The scheduler, connector and tiers are vLLM's own, and hold as many tokens as in that server. A block has 4 KiB instead
of 2.25 MiB. The GPU is a sleep, and a worker that checks every chunk which it is given.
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
CPU_BLOCKS = 7281
GPU_BLOCKS = 24000
STEP_TOKENS = 8192
STEP_SECONDS = 0.01
# vLLM pauses this long after a step without work for the GPU.
IDLE_SECONDS = 0.001
TOKENS_PER_SECOND = 30000
REPLY_TOKENS = 8
PROMPT_TOKENS_MAX = 1 << 17
STALL_SECONDS = 600


@dataclass
class Log:
    cached_tokens: int = 0
    waits: list[float] = field(default_factory=list)
    """For each request, the seconds until its first token."""
    longest_step: float = 0.0
    """The CPU seconds of the scheduler's thread."""


class Server:
    """`tier` is a secondary tier's JSON, or None for a server without the connector."""

    def __init__(self, model: Path, tier: dict[str, object] | None, blocks_per_chunk: int) -> None:
        def adjust(config: Any) -> None:
            config.scheduler_config.max_num_batched_tokens = STEP_TOKENS
            config.scheduler_config.max_num_scheduled_tokens = STEP_TOKENS
            config.scheduler_config.max_num_seqs = 1024

        transfer = None
        if tier:
            sizes: dict[str, object] = {
                "cpu_bytes_to_use": CPU_BLOCKS * BLOCK_BYTES,
                "blocks_per_chunk": blocks_per_chunk,
            }
            transfer = documented_config(0, {}, sizes | {"secondary_tiers": [tier]})
        config = model_config(model, max_model_len=PROMPT_TOKENS_MAX + BLOCK_TOKENS)
        layers = [attention(heads=1, head_size=64)]
        self.engine = Engine(new_core(config, layers, transfer, adjust, GPU_BLOCKS * BLOCK_BYTES))
        # vLLM does the same after its start.
        gc.freeze()

    def close(self) -> None:
        self.engine.scheduler.shutdown()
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
        output = self.engine.execute(plan)
        time.sleep(max(done_at - time.monotonic(), 0))

        began = time.thread_time()
        self.engine.scheduler.update_from_output(plan, output)
        return seconds + time.thread_time() - began
