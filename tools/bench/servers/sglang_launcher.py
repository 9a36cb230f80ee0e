"""SGLang on the CPU, with a timer around the calls of its storage backend, whichever that is.

Each call appends a line `KIND SECONDS` to the file that `STORE_CALLS` names. The scheduler imports this file again.
"""

import os
import runpy
import threading
import time
from collections.abc import Callable
from typing import Any

from sglang.srt.mem_cache.storage.backend_factory import StorageBackendFactory

import launch_on_cpu  # noqa: F401

KINDS = {
    "batch_exists": "lookup",
    "batch_exists_v2": "lookup",
    "batch_get_v1": "load",
    "batch_get_v2": "load",
    "batch_set_v1": "store",
    "batch_set_v2": "store",
}

create_backend = StorageBackendFactory.create_backend
thread = threading.local()


def timed(kind: str, method: Callable[..., Any], file: int) -> Callable[..., Any]:
    def call(*arguments: object, **options: object) -> Any:
        # A backend may implement one call with another.
        if getattr(thread, "is_timing", False):
            return method(*arguments, **options)
        thread.is_timing, began = True, time.perf_counter()
        try:
            return method(*arguments, **options)
        finally:
            os.write(file, f"{kind} {time.perf_counter() - began}\n".encode())
            thread.is_timing = False

    return call


def create_timed_backend(*arguments: object, **options: object) -> Any:
    backend = create_backend(*arguments, **options)
    file = os.open(os.environ["STORE_CALLS"], os.O_WRONLY | os.O_APPEND)
    for name, kind in KINDS.items():
        setattr(backend, name, timed(kind, getattr(backend, name), file))
    return backend


StorageBackendFactory.create_backend = create_timed_backend

if __name__ == "__main__":
    runpy.run_module("sglang.launch_server", run_name="__main__")
