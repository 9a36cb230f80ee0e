"""A user's program for the verbs suite (tests/verbs), which runs it on an RDMA card with a cluster file as argument."""

import ctypes
import os
import subprocess
import sys
import threading
import time

import quarry_store
from quarry_store.blocks import BlockClient


def transfers(cluster: str) -> None:
    # Like an inference engine, the program has threads before it connects.
    threading.Thread(target=threading.Event().wait, daemon=True).start()
    with quarry_store.connect(cluster, window_bytes=64 << 20) as client:
        blocks = client.create_namespace("python")
        small, large = os.urandom(100), os.urandom(1 << 20)
        blocks.put_many({"small": small, "large": large})
        assert [bytes(value or b"") for value in blocks.get_many(["small", "large"])] == [small, large]
        into = bytearray(len(large))
        blocks.get_into("large", into)
        assert bytes(into) == large


def engine(cluster: str) -> None:
    """Its credentials write `kv`, and only read `models`."""
    with quarry_store.connect(cluster, window_bytes=64 << 20, timeout=60) as client:
        assert client.objects("models").get("weights") == bytes([7]) * (1 << 20)
    keys, data = ["small", "large"], [os.urandom(100), os.urandom(1 << 20)]
    with BlockClient(cluster, "kv", budget=60, window_bytes=64 << 20) as blocks:
        assert all(blocks.store(keys, data).wait().ok)
        assert all(blocks.lookup(keys).wait().ok)
        buffers = [bytearray(len(it)) for it in data]
        assert all(blocks.load(keys, buffers).wait().ok)
        assert [bytes(it) for it in buffers] == data


def after_another_user_of_libfabric(cluster: str) -> None:
    # Any query initialises libfabric, here with its registration cache.
    parameters, count = ctypes.c_void_p(), ctypes.c_int()
    assert ctypes.CDLL("libfabric.so.1").fi_getparams(ctypes.byref(parameters), ctypes.byref(count)) == 0
    with quarry_store.connect(cluster, timeout=60) as client:
        blocks, began = client.create_namespace("preloaded"), time.monotonic()
        try:
            blocks.put("key", b"value")
        except quarry_store.ConfigurationError as error:
            assert time.monotonic() - began < 30
            print(error)


def bundled_beside_another(cluster: str) -> None:
    theirs = {"FI_PROVIDER": "efa", "FI_MR_CACHE_MONITOR": "userfaultfd"}
    os.environ.update(theirs)
    # The global scope offers that library's symbols to every library that is loaded later.
    other = ctypes.CDLL("libfabric.so.1", ctypes.RTLD_GLOBAL)
    assert other.fi_getparams(ctypes.byref(ctypes.c_void_p()), ctypes.byref(ctypes.c_int())) == 0
    transfers(cluster)
    inherited = subprocess.run(["env"], capture_output=True, text=True, check=True).stdout.splitlines()
    assert dict(line.split("=") for line in inherited if line.startswith("FI_")) == theirs


if __name__ == "__main__":
    assert not [name for name in os.environ if name.startswith("FI_")]
    cases = {"transfers": transfers, "preloaded": after_another_user_of_libfabric, "bundled": bundled_beside_another}
    cases["engine"] = engine
    cases[sys.argv[1]](sys.argv[2])
