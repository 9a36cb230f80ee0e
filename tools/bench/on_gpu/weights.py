"""A trainer publishes versions from the device. A reader and a real vLLM server load them."""

import re
from concurrent.futures import Future
from contextlib import ExitStack
from itertools import count

from host_memory import Peak, family_bytes
from quarry_store import Client, DeadlineError, Version, Weights
from support import MIB, eventually
from vllm_on_device import ServerError, loader_flags

from .files import SEED
from .report import Report, compare, mebibytes, milliseconds, note, note_rounds, rate
from .setup import Setup
from .timing import PINNED, Tensors, check_equal, pinned_copy_seconds, time_rounds

# The cluster keeps two versions while the trainer writes a third, and values do not fill all of its memory.
VERSIONS_OF_MEMORY = 3.4
# What docs/reference/weights.md allows `read_into` on the local path.
READ_SLOTS_BYTES = 256 * MIB
PUBLISH_SECONDS = 90
LOADED = r"Model loading took \S+ GiB memory and ([\d.]+) seconds"
PAUSED = r"serving version {}\. Requests drained for ([\d.]+) s, and paused for ([\d.]+) s"


def measure(setup: Setup, report: Report, cleanup: ExitStack) -> None:
    model = setup.size.model
    memory_bytes = VERSIONS_OF_MEMORY * model.weight_bytes
    client = setup.start_cluster(cleanup, "weights", memory_bytes)
    client.create_namespace("models", memory=True, copies=1, quota_bytes=max(2 * int(memory_bytes), 256 * MIB))
    policy, steps = client.weights("models", "policy"), count()
    trained = model.weights(SEED, setup.size.device)
    to_host = pinned_copy_seconds(trained, to_host=True)
    targets = {name: it.clone() for name, it in trained.items()}
    to_device = pinned_copy_seconds(targets, to_host=False)

    published = time_rounds("publish", lambda: policy.publish(trained, step=next(steps)), rounds=2)
    compare("a trainer's wait in `publish`", milliseconds, published.seconds, PINNED, to_host)
    compare(
        "host memory of `publish`", mebibytes, published.host_bytes, "the weights", model.weight_bytes, "at most 1.05"
    )
    if "weights" in setup.parts:
        with report.part("read_into"):
            _compare_reads(setup, client, trained, targets)
    _free(targets)

    follower = None
    if "server" in setup.parts:
        with report.part("a server's first load"):
            follower = _Follower(setup, cleanup, policy)

    sending: list[Future[Version]] = []

    def finish() -> None:
        version = sending.pop().result(PUBLISH_SECONDS)
        if follower:
            with report.part("a server's pause"):
                follower.wait_for(version)

    snapshot = time_rounds(
        "publish_async", lambda: sending.append(policy.publish_async(trained, step=next(steps))), 2, finish
    )
    compare("a trainer's wait in `publish_async`", milliseconds, snapshot.seconds, PINNED, to_host, "at most 1.3")
    both = published.host_bytes + snapshot.host_bytes
    compare("host memory of both", mebibytes, both, "the weights", model.weight_bytes, "at most 1.05")
    if follower and follower.pauses:
        note_rounds("the server's pauses", follower.pauses)
        compare("a server's pause", milliseconds, min(follower.pauses), PINNED, to_device, "at most 1.3")
        compare(
            "host memory of that server",
            mebibytes,
            follower.host_bytes,
            "the weights",
            model.weight_bytes,
            "at most 1.05",
        )


def _compare_reads(setup: Setup, client: Client, trained: Tensors, targets: Tensors) -> None:
    from safetensors.torch import load_file

    def load_files() -> None:
        for file in setup.model_folder.glob("*.safetensors"):
            for name, tensor in load_file(file, device=setup.size.device).items():
                targets[name].copy_(tensor)

    with client.weights("models", "policy").wait(timeout=PUBLISH_SECONDS) as version:
        read = time_rounds("read_into", lambda: version.read_into(targets), rounds=3)
    check_equal(targets, trained)
    stats = client.stats()
    note(f"{mebibytes(stats.local_bytes)} of {mebibytes(stats.read_bytes + stats.written_bytes)} took the local path")
    files = time_rounds("safetensors", load_files, rounds=2)
    own, other = (setup.size.model.weight_bytes / it.seconds for it in (read, files))
    compare("`read_into`", rate, own, "safetensors from the page cache", other, "35 GB/s")
    compare("host memory of `read_into`", mebibytes, read.host_bytes, "its slots", READ_SLOTS_BYTES, "at most 1.05")


def _free(tensors: dict[str, object]) -> None:
    """Returns their memory to the device, for the servers."""
    import torch

    tensors.clear()
    torch.cuda.empty_cache()


class _Follower:
    """Starts a server that follows the model, and compares its start with that of a server that reads the files."""

    def __init__(self, setup: Setup, cleanup: ExitStack, policy: Weights) -> None:
        self._policy = policy
        self.pauses: list[float] = []
        with ExitStack() as stock_cleanup:
            stock = setup.start_server(stock_cleanup, "files")
            # This head start lasts as long as vLLM's imports, so that the two loads do not compete.
            stock.wait_for_start("non-default args")
            flags = loader_flags("quarry://models/policy")
            self._server = setup.start_server(cleanup, "follower", *flags, environment={"VLLM_PLUGINS": "quarry"})
            self._memory = cleanup.enter_context(Peak(self._server.process.pid, with_children=True))

            size = setup.size.model.weight_bytes
            own, other = (size / float(it.wait_for_start(LOADED)[1]) for it in (self._server, stock))
            compare("a server's first load", rate, own, "safetensors from the page cache", other, "35 GB/s")
            self._prompt = setup.size.model.prompt("follower", 200)
            for server in (stock, self._server):
                server.wait_until_ready()
            self._expected = stock.ask(self._prompt)
            self._stock_bytes = family_bytes(stock.process.pid)
        self._check_answer()

    @property
    def host_bytes(self) -> int:
        """Its peak, beyond the memory of the server that reads the files."""
        return self._memory.bytes() - self._stock_bytes

    def wait_for(self, version: Version) -> None:
        server = self._server
        try:
            self._policy.wait_until_served(version, servers=1, timeout=server.timeout)
        except DeadlineError:
            raise ServerError(f"the server does not follow: {self._policy.servers()}\n{server.log_end()}") from None
        # No request is running, so the time for draining is part of the pause.
        times = eventually(lambda: re.search(PAUSED.format(version.id), server.read_log()), server.timeout)
        self.pauses.append(sum(map(float, times.groups())))
        note(f"{server.name}: {re.findall('Quarry (?:staged|read) .*', server.read_log())[-1:]}")
        self._check_answer()

    def _check_answer(self) -> None:
        """Every version has the weights of the files."""
        self._server.empty_device_cache()
        if distance := self._server.ask(self._prompt).distance(self._expected):
            note(f"WARNING: the log probabilities of {self._server.name} differ from a cold start's by {distance:.4f}")
