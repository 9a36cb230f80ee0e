"""`QuarryConnector` with long prompts and many users. `tools/test-engine` runs these tests."""

from contextlib import closing
from pathlib import Path

import pytest

from quarry_store import LocalCluster, Namespace
from support import MIB, ROOT

# Its import skips these tests in a release without the connector.
from test_vllm_connector import SMALL, folder, hand_over, layers, parallel, start, step_tokens
from vllm_rig import Start, prompt

__all__ = ["folder", "start"]


def test_a_hundred_handovers_of_16000_tokens_compute_at_most_their_last_chunk(start: Start) -> None:
    # These select the connector's defaults.
    settings = dict.fromkeys(["blocks_per_chunk", "pool_bytes", "extra_wait"])
    sizes = {"model": SMALL | {"max_model_len": 16384}, "gpu_bytes": 16 * MIB}
    first = start(layers=layers(), adjust=step_tokens(8192), **settings, **sizes)
    second = start(layers=layers(ranks=2), adjust=parallel(2), **settings, **sizes)
    for number in range(100):
        assert hand_over(first, second, prompt(number, 1010)[: 16000 + number]) <= 128
    assert second.counted("handovers") == {"complete": 100}


@pytest.mark.parametrize("workload", ["conversations", "document"])
def test_the_serving_benchmark_gets_its_hits_with_32_users(
    folder: Path, cluster: LocalCluster, namespace: Namespace, monkeypatch: pytest.MonkeyPatch, workload: str
) -> None:
    monkeypatch.syspath_prepend(ROOT / "tools/bench")
    from serving import Server, measure

    settings = folder, {"cluster": str(cluster.file), "namespace": namespace.name, "budget": 30, "extra_wait": 60}, 8
    with closing(Server(*settings)) as first, closing(Server(*settings)) as second:
        assert measure([first, second], workload, users=32, tokens=1050).cached >= 0.95
