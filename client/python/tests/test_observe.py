"""Logs, statistics and metrics of the client."""

from pathlib import Path

import pytest
from prometheus_client import CollectorRegistry, multiprocess

import quarry_store as qs
from quarry_store import LocalCluster, Namespace
from quarry_store._core.logs import _directives
from quarry_store.blocks import BlockClient
from quarry_store.prometheus import Collector
from support import run_python

PUT = "quarry_store.connect({cluster!r}).namespace({name!r}).put({key}, b'x')"
HITS = {"kind": "lookup"}


def put(cluster: LocalCluster, namespace: Namespace, key: str = "'key'") -> str:
    return PUT.format(cluster=str(cluster.file), name=namespace.name, key=key)


@pytest.mark.parametrize(
    ("variable", "expected"),
    [("", ""), ("warning", ""), (" DEBUG\r", "DEBUG"), ("quarry_store=debug", "DEBUG"), ("verbose", "is ignored")],
)
def test_quarry_log_prints_without_any_setup(
    variable: str, expected: str, cluster: LocalCluster, namespace: Namespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("QUARRY_LOG", variable)
    output = run_python(f"import sys, quarry_store; sys.stderr = sys.stdout; {put(cluster, namespace)}")
    assert expected in output
    assert bool(output) == bool(expected)
    assert ("quarry_client" in output) == (expected == "DEBUG")


def test_a_filter_keeps_the_warnings_of_other_targets() -> None:
    filters = ["WARNING", "h2=debug", "error, quarry_client::read=trace", "=,["]
    assert list(map(_directives, filters)) == ["warn", "warn,h2=debug", "error,quarry_client::read=trace", None]


def test_events_follow_the_level_of_the_logger_also_in_a_forked_child(
    cluster: LocalCluster, namespace: Namespace
) -> None:
    output = run_python(f"""
import logging, os, sys, quarry_store
logging.basicConfig(stream=sys.stdout, format="%(name)s %(process)d")
logging.getLogger("quarry_store").setLevel(logging.DEBUG)
{put(cluster, namespace)}
if os.fork() == 0:
    {put(cluster, namespace, "'child'")}
    sys.exit()
os.wait()
""")
    assert {line.split()[0] for line in output.splitlines()} == {"quarry_store"}
    assert len(set(output.splitlines())) == 2


@pytest.mark.parametrize(("handler_seconds", "fork_timeout", "is_locked"), [(0.5, 60, False), (3600, 0.1, True)])
def test_a_fork_waits_for_a_handler_unless_that_is_stuck(
    handler_seconds: float, fork_timeout: float, is_locked: bool
) -> None:
    output = run_python(f"""
import logging, os, threading, time
from quarry_store._core import forks, logs
forks._FORK_TIMEOUT = {fork_timeout}
stream_lock, entered = threading.Lock(), threading.Event()
class Slow(logging.Handler):
    def emit(self, record):
        with stream_lock:
            entered.set()
            time.sleep({handler_seconds})
logging.basicConfig(handlers=[Slow()])
logs.log_aside(logging.WARNING, "text")
entered.wait()
if os.fork() == 0:
    print(stream_lock.locked(), flush=True)
else:
    os.wait()
os._exit(0)
""")
    assert output == f"{is_locked}\n"


def test_a_stuck_handler_costs_messages_and_no_puts(cluster: LocalCluster, namespace: Namespace) -> None:
    output = run_python(f"""
import logging, sys, threading, quarry_store
released, reported = threading.Event(), threading.Event()
class Stuck(logging.Handler):
    def emit(self, record):
        released.wait()
        if "were dropped" in record.getMessage():
            reported.set()
logging.basicConfig(level=logging.DEBUG, handlers=[Stuck()])
space = quarry_store.connect({str(cluster.file)!r}).namespace({namespace.name!r})
for number in range(500):
    space.put(str(number), b"x")
released.set()
while not reported.wait(0.01):
    space.put("last", b"x", replace=True)
print("end")
""")
    assert output == "end\n"


def test_a_stuck_handler_holds_up_no_failed_job_of_an_engine(cluster: LocalCluster, namespace: Namespace) -> None:
    output = run_python(f"""
import logging, os, threading
from quarry_store.blocks import BlockClient
class Stuck(logging.Handler):
    def emit(self, record):
        reached.set()
        threading.Event().wait()
reached = threading.Event()
logging.basicConfig(handlers=[Stuck()])
blocks = BlockClient({str(cluster.file)!r}, {namespace.name!r}, budget=60)
blocks.store(["key"], [b"123"]).wait()
print(blocks.load(["key"], [bytearray(2)]).wait().ok, reached.wait(30), flush=True)
os._exit(0)
""")
    assert output == "[False] True\n"


@pytest.mark.parametrize("level", ["", "debug"])
def test_a_full_standard_error_does_not_keep_a_program_from_exiting(cluster: LocalCluster, level: str) -> None:
    output = run_python(f"""
import contextlib, os, quarry_store
unread, full = os.pipe()
os.set_blocking(full, False)
with contextlib.suppress(BlockingIOError):
    while True:
        os.write(full, b"x" * 4096)
os.set_blocking(full, True)
os.dup2(full, 2)
# The rail without an address gets a warning.
os.environ.update(QUARRY_LOG={level!r}, QUARRY_RAILS="lo,no-such-link")
quarry_store.connect({str(cluster.file)!r}).close()
print("end")
""")
    assert output == "end\n"


def test_statistics_count_jobs_blocks_and_bytes(cluster: LocalCluster, namespace: Namespace) -> None:
    with BlockClient(cluster.file, namespace.name, budget=60) as blocks:
        blocks.store(["a", "b"], [b"12345", b"678"]).wait()
        blocks.lookup(["a", "b", "c"]).wait()
        blocks.load(["a", "b"], [bytearray(5), bytearray(4)]).wait()
        stats = blocks.stats()
    assert (stats.lookups.jobs, stats.lookups.blocks, stats.lookups.succeeded) == (1, 3, 2)
    assert (stats.stores.bytes, stats.loads.bytes, stats.loads.errors, stats.limited) == (8, 5, 1, 0)
    assert stats.connection
    assert stats.connection.calls["LookupShards"] >= 2
    assert stats.connection.written_bytes >= 8


def test_a_collector_sums_its_clients_and_keeps_closed_ones(cluster: LocalCluster, namespace: Namespace) -> None:
    registry = CollectorRegistry()
    with qs.connect(cluster.file) as client, BlockClient(cluster.file, namespace.name, budget=60) as blocks:
        registry.register(Collector(client, blocks))
        client.namespace(namespace.name).put("plain", bytes(1000))
        blocks.store(["a"], [bytes(1000)]).wait()
        blocks.lookup(["a", "b"]).wait()
        connection = blocks.stats().connection
        assert connection
        written = registry.get_sample_value("quarry_client_fabric_written_bytes_total")
        assert written == client.stats().written_bytes + connection.written_bytes >= 2000
    labels = {"namespace": namespace.name, **HITS}
    assert registry.get_sample_value("quarry_client_fabric_written_bytes_total") == written
    assert registry.get_sample_value("quarry_blocks_requested_total", labels) == 2
    assert registry.get_sample_value("quarry_blocks_succeeded_total", labels) == 1


def test_export_reaches_the_process_that_serves_the_scrapes(
    cluster: LocalCluster, namespace: Namespace, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    labels = {"namespace": namespace.name, **HITS}
    monkeypatch.setenv("PROMETHEUS_MULTIPROC_DIR", str(tmp_path))
    for _ in range(2):
        run_python(f"""
from quarry_store.blocks import BlockClient
from quarry_store.prometheus import export
blocks = BlockClient({str(cluster.file)!r}, {namespace.name!r}, budget=60)
export(blocks)
blocks.lookup(["a", "b", "c"]).wait()
""")
    registry = CollectorRegistry()
    multiprocess.MultiProcessCollector(registry, str(tmp_path))
    assert registry.get_sample_value("quarry_blocks_requested_total", labels) == 6
