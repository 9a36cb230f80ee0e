"""Timeouts, signals, forks, exits and local clusters."""

import multiprocessing
import os
import pickle
import signal
import subprocess
import threading
from concurrent.futures import ProcessPoolExecutor
from operator import methodcaller
from pathlib import Path

import pytest

import quarry_store as qs
from quarry_store import Client, LocalCluster, Namespace
from support import eventually, frozen, nodes, run_python


def test_a_timeout_or_ctrl_c_ends_a_stalled_call_while_other_threads_run(own_cluster: LocalCluster) -> None:
    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    with own_cluster.connect(timeout=3600) as client:
        space = client.namespace("kv")
        with frozen(nodes(own_cluster)):
            for call in (
                space.get,
                lambda key, **it: space.get_many([key], **it),
                space.exists,
                space.stat,
                space.delete,
                lambda key, **it: space.put(key, b"", **it),
            ):
                with pytest.raises(qs.UnavailableError) as failed:
                    call("key", timeout=0.1)
                assert (failed.value.key, failed.value.retryable) == ("key", True)
            with pytest.raises(TimeoutError):
                space.get("key", timeout=0.1)
            # The timer's thread needs the GIL.
            threading.Timer(0.3, os.kill, (os.getpid(), signal.SIGINT)).start()
            with pytest.raises(KeyboardInterrupt):
                space.get("key")
        space.put("after", b"1")
        assert space.get("after") == b"1"
    signal.signal(signal.SIGINT, previous)


def test_a_forked_child_connects_anew_and_leaves_its_parent_intact() -> None:
    script = """
        import asyncio, os, sys
        import quarry_store as qs

        data = os.urandom(1 << 20)
        with qs.up() as cluster, cluster.connect() as client:
            space = client.create_namespace("kv")
            space.put("parent", data)
            value, pin = space.get("parent"), space.pin("parent")
            for child in "abc":
                if os.fork() == 0:
                    assert value == data
                    try:
                        pin.get("parent")
                    except qs.ClosedError as error:
                        print(error)
                    assert space.get("parent") == data
                    own = cluster.connect().namespace("kv")
                    own.put(child, own.get_many(["parent"] * 4)[0])
                    asyncio.run(qs.connect_async(cluster.file))
                    sys.exit()
                assert os.wait()[1] == 0
            assert space.get_many(["a", "b", "c"]) == [data] * 3 and pin.get("parent") == data
            space.put("later", data)
    """
    assert run_python(script).count("connect after a fork") == 3


def test_pickled_handles_connect_again_in_a_spawned_worker(client: Client, namespace: Namespace) -> None:
    objects = client.create_objects(namespace.name + "-objects", origin=None)
    namespace.put("key", b"value")
    objects.put("key", b"object")
    with ProcessPoolExecutor(1, mp_context=multiprocessing.get_context("spawn")) as worker:
        assert worker.submit(methodcaller("get", "key"), namespace).result(200) == b"value"
        assert worker.submit(methodcaller("get", "key"), objects).result(200) == b"object"
        assert namespace.name in worker.submit(methodcaller("namespaces"), client).result(200)


def test_closing_a_copy_of_a_client_leaves_the_original_and_later_copies_open(client: Client) -> None:
    for _ in range(2):
        with pickle.loads(pickle.dumps(client)) as copy:
            copy.namespaces()
        with pytest.raises(qs.ClosedError):
            copy.namespaces()
    client.namespaces()


def test_the_interpreter_exits_while_threads_are_in_calls(cluster: LocalCluster, namespace: Namespace) -> None:
    script = """
        import sys, threading
        import quarry_store as qs

        space, busy = qs.connect(sys.argv[1]).namespace(sys.argv[2]), threading.Event()
        space.put("key", bytes(1 << 20))
        def read():
            while space.get_into("key", bytearray(1 << 20)):
                busy.set()
        for _ in range(4):
            threading.Thread(target=read, daemon=True).start()
        print(busy.wait())
    """
    assert run_python(script, cluster.file, namespace.name) == "True\n"


def test_a_local_cluster_ends_with_its_process_and_reopens_with_its_values_and_more_memory(tmp_path: Path) -> None:
    script = """
        import os, sys
        import quarry_store as qs

        cluster = qs.up(sys.argv[1])
        cluster.connect().create_namespace("saved", durable=True).put("key", b"kept")
        print(*cluster.pids.values(), flush=True)
        os._exit(0)
    """
    folder = tmp_path / "my cluster é"
    pids = run_python(script, folder).split()
    eventually(lambda: not any(Path("/proc", pid).exists() for pid in pids))
    with qs.up(folder, memory="1GiB") as cluster, cluster.connect() as client:
        assert client.namespace("saved").get("key") == b"kept"
        # The default memory takes values of up to 16 MiB.
        client.create_namespace("cache").put("large", bytes(20 << 20))


def test_a_panic_in_the_cluster_of_a_script_fails_its_test(capfd: pytest.CaptureFixture[str]) -> None:
    script = """
        import quarry_store as qs

        with open(qs.up(data_nodes=1).file.parent / "meta-1/log", "a") as log:
            log.write("thread 'main' panicked at lib.rs:1:1")
    """
    with pytest.raises(subprocess.CalledProcessError):
        run_python(script)
    assert "panicked at lib.rs" in capfd.readouterr().err


def test_a_temporary_cluster_leaves_nothing_behind(own_cluster: LocalCluster) -> None:
    own_cluster.close()
    assert not own_cluster.file.parent.exists()
    assert not any(Path(f"/proc/{pid}").exists() for pid in nodes(own_cluster))


def test_a_cluster_that_cannot_start_says_why() -> None:
    with pytest.raises(qs.ConfigurationError, match="plenty"):
        qs.up(memory="plenty")
