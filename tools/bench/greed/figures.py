"""Decides whether the meta nodes' memory and folders level off. Both are sawteeth, so only their peaks count."""

from collections.abc import Sequence

# A shard keeps the outcomes of writes for two minutes, and a shorter run has not seen enough snapshots after that.
LEVEL_SECONDS_MIN = 600
# Steady growth from nothing adds a third in the last quarter.
GROWTH_MAX = 1.15


def growth(name: str, samples: Sequence[Sequence[int]]) -> str | None:
    """Describes the growth in the last quarter, if it is too much. A sample has the MiB of each node.

    The highest node shows the growth of a leader. The lowest shows that of all, which one catch-up would hide.
    """
    split = len(samples) * 3 // 4
    for which, choose in ("highest", max), ("lowest", min):
        before, last = choose(peaks(samples[:split])), choose(peaks(samples[split:]))
        if last > before * GROWTH_MAX:
            return f"the {name} did not level off: the {which} peak rose from {before} to {last} MiB"
    return None


def peaks(samples: Sequence[Sequence[int]]) -> list[int]:
    """The peak of each node."""
    return [max(node) for node in zip(*samples, strict=True)]
