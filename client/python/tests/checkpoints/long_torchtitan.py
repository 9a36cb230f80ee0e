"""The manual's recipe in torchtitan's own trainer, with two ranks. `tools/test-python --torchtitan` runs this.

The debug model takes the place of Llama 3 8B. The CPU replaces the device, and plain attention the flash kernel.
"""

import hashlib
import json
import os
import random
import signal
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import torch
from torch.distributed.fsdp import FSDPModule

import quarry_store
from quarry_store import Client, LocalCluster, Run
from ranks import Group
from stores import Store, reserve_port
from support import MIB, code_blocks, eventually, frozen

RECIPE = code_blocks("docs/use/checkpoints.md", "python")[1]
STEPS = 8

pytestmark = pytest.mark.timeout(1800)


def use_cpu() -> None:
    from torchtitan.tools import utils

    device = Mock(["set_device", "synchronize", "empty_cache", "reset_peak_memory_stats"])
    device.device_count, device.current_device, device.memory_stats = (lambda: 1), (lambda: 0), (lambda _: {})
    device.get_device_name, device.get_device_properties = (lambda _: "CPU"), (lambda _: Mock(total_memory=1 << 30))
    utils.device_type, utils.device_module = "cpu", device

    def attend(*inputs: Any, scale: float | None = None, **__: object) -> Any:
        heads = (it.transpose(0, 1) for it in inputs[:3])
        result = torch.nn.functional.scaled_dot_product_attention(*heads, is_causal=True, scale=scale, enable_gqa=True)
        return result.transpose(0, 1)

    from torchtitan.models.common.attention import VarlenInnerAttention

    sys.modules[VarlenInnerAttention.__module__].varlen_attn = attend


def debug_config() -> Any:
    from torchtitan_recipes.tests.models.llama3 import llama3_debugmodel

    config = llama3_debugmodel(seq_len=8)
    config.model.layers = config.model.layers[:1]
    config.model.local_compile_regions = []
    config.training.steps = STEPS
    # The CPU has no product of matrices in mixed precision.
    config.training.mixed_precision_param = "float32"
    config.debug.seed = 0
    config.comm.train_timeout_seconds = 600
    return config


def train(folder: Path, killed_in: int | None, checkpointer: dict[str, Any]) -> tuple[list[int], str]:
    """Returns the steps that it computed, and a hash of this rank's weights."""
    os.chdir(folder)
    use_cpu()
    from torchtitan_recipes.models import llama3

    llama3.llama3_8b, recipe = debug_config, {}
    exec(RECIPE, recipe)
    config = recipe["llama"]()
    for name, value in ({"interval": 2} | checkpointer).items():
        setattr(config.checkpointer, name, value)
    trainer, computed = config.build(), []
    for module in trainer.engine.model_parts[0].modules():
        # Gloo lacks NCCL's scaled sum.
        if isinstance(module, FSDPModule):
            module.set_force_sum_reduction_for_comms(True)
    train_step = trainer.train_step

    def counted(*arguments: object) -> None:
        computed.append(trainer.engine.num_completed_steps + 1)
        if computed[-1] == killed_in:
            trainer.engine.checkpointer.maybe_wait_for_saving()
            os.kill(os.getpid(), signal.SIGKILL)
        train_step(*arguments)

    trainer.train_step = counted
    trainer.train()
    trainer.close()
    weights = [it.to_local().detach().numpy().tobytes() for it in trainer.engine.model_parts[0].parameters()]
    return computed, hashlib.sha256(b"".join(weights)).hexdigest()


@dataclass
class Site:
    store: Store
    cluster: LocalCluster
    client: Client
    folder: Path

    def run(self, name: str) -> Run:
        return Run(self.client.objects("runs"), name)

    def launch(self, killed_in: int | None = None, fails: bool = False, storage: str = "{}", **options: Any) -> Any:
        """Returns the first rank's result, or its error if it `fails`."""
        with ExitStack() as cleanup:
            environment = {
                "QUARRY_CLUSTER": str(self.cluster.file),
                "FSSPEC_QUARRY": storage,
                "MASTER_PORT": str(reserve_port(cleanup)),
                "HF_HOME": str(self.folder / "cache"),
                "HF_HUB_OFFLINE": "1",
            }
            group = cleanup.enter_context(Group(2, joined=False, **environment))
            return (group.fail if fails or killed_in else group.run)(train, self.folder, killed_in, options)[0]


def write_assets(folder: Path) -> None:
    """A tokenizer and a data set, at the paths of the debug recipe."""
    from tokenizers import Tokenizer, models, pre_tokenizers

    words, chance = [f"w{number}" for number in range(100)], random.Random(0)
    tokenizer = Tokenizer(models.WordLevel({word: n for n, word in enumerate(["<s>", "</s>", *words])}, "w0"))
    tokenizer.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    tokenizer.add_special_tokens(["<s>", "</s>"])
    files = {
        "tokenizer/tokenizer.json": tokenizer.to_str(),
        "tokenizer/tokenizer_config.json": json.dumps({"bos_token": "<s>", "eos_token": "</s>"}),
        "c4_test/data.json": "\n".join(json.dumps({"text": " ".join(chance.choices(words, k=30))}) for _ in range(200)),
    }
    for name, text in files.items():
        (file := folder / "tests/assets" / name).parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with ExitStack() as cleanup:
        store = Store(cleanup, "minio", tmp_path_factory.mktemp("store"))
        with pytest.MonkeyPatch.context() as patch:
            for name, value in store.environment.items():
                patch.setenv(name, value)
            cluster = cleanup.enter_context(quarry_store.up())
        client = cleanup.enter_context(cluster.connect(timeout=60))
        client.create_objects("runs", origin=f"{store.url}/runs")
        write_assets(folder := tmp_path_factory.mktemp("trainer"))
        yield Site(store, cluster, client, folder)


@pytest.fixture(scope="module")
def weights(site: Site) -> str:
    """Those of a run without interruptions, which leaves its steps in `whole`."""
    computed, weights = site.launch(folder="quarry://runs/whole")
    assert computed == [*range(1, STEPS + 1)]
    return weights


def test_an_interrupted_run_resumes_and_saves_while_the_origin_is_down(site: Site, weights: str) -> None:
    assert site.launch(killed_in=4) == "the rank died"
    with frozen([site.store.process.pid]):
        assert site.launch() == ([*range(3, STEPS + 1)], weights)
    site.client.objects("runs").persist(f"llama/step-{STEPS}/.metadata", 300)
    # The last save has only the model.
    assert "Missing key in checkpoint" in site.launch(fails=True)


def test_load_step_saves_the_later_steps_again(site: Site, weights: str) -> None:
    def versions() -> list[str | None]:
        return [it.version for it in site.run("whole").objects.scan("whole/") if it.key.endswith("/.metadata")]

    before = versions()
    assert site.launch(folder="quarry://runs/whole", load_step=4) == ([*range(5, STEPS + 1)], weights)
    assert [old == new for old, new in zip(before, versions(), strict=True)] == [True, True, False, False]
    assert site.launch(folder="quarry://runs/whole", load_step=6, load_only=True) == ([7, 8], weights)


def test_an_empty_cluster_resumes_from_the_origin_or_not_at_all(site: Site, weights: str) -> None:
    objects = site.client.create_objects("rebuilt", origin=f"{site.store.url}/rebuilt")
    options = {"folder": "quarry://rebuilt/llama", "storage": '{"cluster_only": true}'}
    site.launch(killed_in=4, **options)
    objects.persist("llama/step-2/.metadata", 300)
    site.client.clear_namespace("rebuilt")
    with frozen([site.store.process.pid]):
        assert "in isdir" in site.launch(fails=True, **options)
    assert site.launch(**options) == ([*range(3, STEPS + 1)], weights)


def test_pruning_leaves_a_slow_origin_a_checkpoint(site: Site) -> None:
    site.client.create_objects("slow", origin=f"{site.store.url}/slow")
    options = {"folder": "quarry://slow/llama", "keep_latest_k": 2, "interval": 1}
    site.launch(killed_in=2, **options)
    eventually(lambda: site.store.names("slow/llama/step-1/.metadata"), 300)
    site.client.set_namespace("slow", upload_rate=MIB // 16)
    site.launch(**options)
    steps = Run(site.client.objects("slow"), "llama").steps()
    assert [it.step for it in steps if it.in_origin] == [1]
    assert [it.step for it in steps if it.state == "complete"] == [1, 2, STEPS - 1, STEPS]
