"""Torch's versions of the compiled kernels that vLLM's CPU runner calls. They cover greedy sampling without drafts.

The parameters are those of the kernels. A `row` is a request's place in the runner's tables, and `starts` divides the
tokens of a step among its requests.
"""

import ctypes
from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor


def write_cache(
    key: Tensor, value: Tensor, keys: Tensor, values: Tensor, slots: Tensor, *_: object, **__: object
) -> None:
    used = (slots[: len(key)] >= 0).nonzero().flatten()
    size = keys.shape[2]
    for cache, new in ((keys, key), (values, value)):
        cache[slots[used] // size, :, slots[used] % size] = new[used]


def attend(
    query: Tensor,
    key_cache: Tensor,
    value_cache: Tensor,
    output: Tensor,
    query_start_loc: Tensor,
    seq_lens: Tensor,
    scale: float,
    sliding_window: int,
    block_table: Tensor,
    **_: object,
) -> None:
    starts, size = query_start_loc.tolist(), key_cache.shape[2]
    for index, length in enumerate(seq_lens.tolist()):
        start, end = starts[index : index + 2]
        first_query = length - (end - start)
        window = sliding_window if sliding_window > 0 else length
        positions = torch.arange(max(0, first_query - window + 1), length)
        blocks = block_table[index, positions // size].long()
        key, value = (it[blocks, :, positions % size].transpose(0, 1).float() for it in (key_cache, value_cache))
        behind = torch.arange(first_query, length)[:, None] - positions
        mask = (behind >= 0) & (behind < window)
        output[start:end] = torch.nn.functional.scaled_dot_product_attention(
            query[start:end].transpose(0, 1).float()[None], key[None], value[None], mask, scale=scale, enable_gqa=True
        )[0].transpose(0, 1)


def fill_prompt_tokens(
    ids: Tensor, _next: Tensor, rows: Tensor, starts: Tensor, tokens: Tensor, prompt_lengths: Tensor, computed: Tensor
) -> None:
    for row, start, end in _spans(rows, starts):
        if computed[row] < prompt_lengths[row]:
            ids[start:end] = tokens[row, computed[row] : computed[row] + end - start]


def fill_positions(rows: Tensor, starts: Tensor, computed: Tensor, positions: Tensor, lengths: Tensor) -> None:
    lengths.zero_()
    for index, (row, start, end) in enumerate(_spans(rows, starts)):
        lengths[index] = computed[row] + end - start
        positions[start:end] = computed[row] + torch.arange(end - start)


def fill_sampled_tokens(
    ids: Tensor, rows: Tensor, last: Tensor, starts: Tensor, lengths: Tensor, prompt_lengths: Tensor, *_: object
) -> Tensor:
    """Returns the index of each request's last token."""
    for index, (row, _start, end) in enumerate(_spans(rows, starts)):
        if lengths[index] > prompt_lengths[row]:
            ids[end - 1] = last[row].item()
    return starts[1 : len(rows) + 1].long() - 1


def record_step(
    rows: Tensor,
    computed: Tensor,
    last: Tensor,
    _penalties: Tensor,
    sampled: Tensor,
    sampled_counts: Tensor,
    _rejected: Tensor,
    starts: Tensor | None,
    tokens: Tensor,
    totals: Tensor,
) -> None:
    """An earlier stage of a pipeline has no `starts`, because it has counted the step's tokens already."""
    if starts is None:
        starts = torch.zeros(len(rows) + 1, dtype=torch.int32)
    for index, (row, start, end) in enumerate(_spans(rows, starts)):
        computed[row] += end - start
        if sampled_counts[index]:
            last[row] = tokens[row, totals[row]] = sampled[index, 0].item()
            totals[row] += 1


def gather_block_tables(tables: Tensor, gathered: Tensor, rows: Tensor, sizes: Tensor, _count: int) -> None:
    for index, row in enumerate(rows.tolist()):
        gathered[index, : sizes[row]] = tables[row, : sizes[row]]


def fill_slots(
    tables: Tensor,
    slots: Tensor,
    rows: Tensor,
    starts: Tensor,
    positions: Tensor,
    size: int,
    enabled: bool,
    padding: int,
) -> None:
    slots.fill_(padding)
    if enabled:
        for row, start, end in _spans(rows, starts):
            slots[start:end] = tables[row, positions[start:end] // size].long() * size + positions[start:end] % size


def copy_blocks(sources: Tensor, targets: Tensor, sizes: Tensor, **_: object) -> None:
    """Stands in for the copy between the GPU and the CPU tier."""
    for source, target, size in zip(sources.tolist(), targets.tolist(), sizes.tolist(), strict=True):
        ctypes.memmove(target, source, size)


def _spans(rows: Tensor, starts: Tensor) -> Iterator[tuple[int, int, int]]:
    """The row of each request, and the start and end of its tokens."""
    return zip(rows.tolist(), starts.tolist(), starts[1:].tolist(), strict=False)


def mix_experts(out: Tensor, x: Tensor, gate_up: Tensor, down: Tensor, *arguments: Any) -> None:
    """For experts with SiLU and without biases, whose packing has reversed their last dimension."""
    _, _, shares, chosen, *_ = arguments
    gate_up, down = gate_up.flip(-1), down.flip(-1)
    out.zero_()
    for expert in chosen.unique():
        tokens, places = (chosen == expert).nonzero(as_tuple=True)
        gate, up = (x[tokens] @ gate_up[expert].T).chunk(2, -1)
        out[tokens] += (torch.nn.functional.silu(gate) * up) @ down[expert].T * shares[tokens, places, None]


def multiply_by_int4(q_weight: Tensor, scales: Tensor, **arguments: Any) -> Tensor:
    """For symmetric weights without biases. Each row of `q_weight` packs 16 output channels."""
    x: Tensor = arguments["input"]
    digits = q_weight[..., None] >> torch.arange(0, 32, 4) & 15
    weight = digits.view(len(q_weight), -1, 16).transpose(0, 1).flatten(1) - 8
    return x @ (weight * scales.repeat_interleave(len(weight) // len(scales), 0))
