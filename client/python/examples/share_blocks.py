"""Shares KV blocks between two processes, as two inference engines do.

Start `quarry up`, export the QUARRY_CLUSTER that it prints, and run `python share_blocks.py`.
"""

import hashlib
import multiprocessing

import quarry_store
from quarry_store.blocks import BlockClient

NAMESPACE = "example-blocks"
BLOCK_TOKENS = 16
BLOCK_BYTES = 256 << 10
# A job that takes longer than this many seconds counts as a miss. An engine would keep the default of 1.
BUDGET = 30


def block_keys(tokens: list[int]) -> list[str]:
    """A block's KV depends on the model and on all tokens up to its end, so its key covers both."""
    ends = range(BLOCK_TOKENS, len(tokens) + 1, BLOCK_TOKENS)
    return [hashlib.sha256(f"my-model {tokens[:end]}".encode()).hexdigest() for end in ends]


def compute(key: str) -> bytes:
    """Stands in for the model."""
    return hashlib.shake_128(key.encode()).digest(BLOCK_BYTES)


def first_engine(tokens: list[int]) -> None:
    keys = block_keys(tokens)
    with BlockClient(namespace=NAMESPACE, budget=BUDGET) as blocks:
        # A block that already exists counts as stored.
        stored = blocks.store(keys, [compute(key) for key in keys]).wait()
    print(f"the first engine stored {sum(stored.ok)} blocks")


def second_engine(tokens: list[int]) -> None:
    keys = block_keys(tokens)
    with BlockClient(namespace=NAMESPACE, budget=BUDGET) as blocks:
        # The lookup locks its hits, so that eviction cannot take them before the load.
        found = blocks.lookup(keys).wait()
        # An engine can use a prompt only up to its first missing block.
        prefix = keys[: [*found.ok, False].index(False)]
        buffers = [bytearray(BLOCK_BYTES) for _ in prefix]
        loaded = blocks.load(prefix, buffers).wait()
        blocks.unlock(key for key, is_hit in zip(keys, found.ok, strict=True) if is_hit)
    assert all(buffer == compute(key) for key, buffer, ok in zip(prefix, buffers, loaded.ok, strict=True) if ok)
    print(f"the second engine loaded {sum(loaded.ok)} of {len(keys)} blocks")


def main() -> None:
    with quarry_store.connect() as client:
        client.create_namespace(NAMESPACE, copies=1, exist_ok=True)

    # The two prompts share their first three blocks.
    system_prompt = list(range(3 * BLOCK_TOKENS))
    first = multiprocessing.get_context("spawn").Process(target=first_engine, args=[system_prompt + [7] * BLOCK_TOKENS])
    first.start()
    first.join()
    second_engine(system_prompt + [8] * BLOCK_TOKENS)


if __name__ == "__main__":
    main()
