"""Hands out run numbers from a durable counter. Compare-and-swap keeps concurrent callers from getting the same one.

Start `quarry up`, export the QUARRY_CLUSTER that it prints, and run `python counter.py`.
"""

from concurrent.futures import ThreadPoolExecutor

import quarry_store
from quarry_store import ConflictError, Namespace


def next_number(counters: Namespace, key: str) -> int:
    while True:
        current = counters.get(key)
        number = 1 if current is None else int(bytes(current)) + 1
        try:
            # Without a version, the put succeeds only if the key does not exist.
            counters.put(key, str(number).encode(), if_version=None if current is None else current.version)
        except ConflictError:
            continue  # Another caller took this number.
        return number


def main() -> None:
    with quarry_store.connect() as client, ThreadPoolExecutor() as threads:
        # A put returns once two nodes have the value on disk, so the counter survives a restart of the cluster.
        counters = client.create_namespace("example-counters", durable=True, exist_ok=True)
        calls = [threads.submit(next_number, counters, "runs") for _ in range(4)]
        print("run numbers:", sorted(call.result() for call in calls))


if __name__ == "__main__":
    main()
