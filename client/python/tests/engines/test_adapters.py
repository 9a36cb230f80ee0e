"""vLLM's table of adapters follows a real cluster. The workers are stand-ins: `tests/model` has the real ones."""

import asyncio
import uuid
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
import torch
from vllm.entrypoints.openai.models.protocol import BaseModelPath, LoRAModulePath
from vllm.entrypoints.openai.models.serving import OpenAIServingModels

from quarry_store import Client, ConfigurationError, LocalCluster
from quarry_store._engines import sglang_plugin
from quarry_store._weights.live.adapters import server
from quarry_store._weights.live.adapters.fit import read_config
from support import MIB


def config(slots: int | None = 2, api_servers: int = 1, engines: int = 1, *, is_moe: bool = False) -> Any:
    return SimpleNamespace(
        lora_config=slots and SimpleNamespace(max_loras=slots),
        parallel_config=SimpleNamespace(_api_process_count=api_servers, data_parallel_size=engines),
        model_config=SimpleNamespace(is_moe=is_moe),
    )


class Pipeline:
    """An engine with two stages."""

    def __init__(self) -> None:
        self.loaded: dict[int, str] = {}
        self.unused = ["layers.1"], ["layers.0"]
        self.is_asleep = False
        self.postponed = 0

    async def call_utility_all_async(self, method: str, *arguments: Any) -> list[Any]:
        return [getattr(self, method)(*arguments)]

    def quarry_stage_adapter(self, *_: object) -> Any:
        return [{"is_staged": True}]

    def quarry_load_adapter(self, _: str, version: str, number: int, is_3d: bool) -> Any:
        if self.is_asleep:
            self.postponed += 1
            return None
        self.loaded[number] = version
        return [{"failure": None, "is_unfit": False, "unused": it} for it in self.unused]

    def quarry_free_adapter(self, number: int) -> bool:
        self.loaded.pop(number, None)
        return True


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(60):
        while not condition():
            await asyncio.sleep(0.01)


def test_a_version_stays_loaded_while_a_request_has_it_and_a_refused_one_does_not(
    cluster: LocalCluster, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "_SWEEP_SECONDS", 0.01)
    namespace, engine = f"models-{uuid.uuid4().hex[:8]}", Pipeline()
    client.create_namespace(namespace, memory=True, quota_bytes=128 * MIB)
    tuned, front_end = client.weights(namespace, "tuned"), Mock(engine_core=engine, vllm_config=config())
    models = OpenAIServingModels(front_end, [BaseModelPath("base", "base")])
    modules = [LoRAModulePath("tuned", f"quarry://{namespace}/tuned")]

    def publish(step: int) -> str:
        return tuned.publish({"w": torch.ones(1)}, step=step).id

    def answers_as() -> str:
        return str(models.model_name(models.lora_requests["tuned"]))

    async def serve() -> None:
        adapters, first = server.Adapters(front_end, models, modules, (str(cluster.file), None)), publish(0)
        await adapters.start(8000, 60)
        running = models.lora_requests["tuned"]
        for step in 1, 2:
            newest = publish(step)
            await until(lambda: answers_as() == f"tuned@{newest}")  # noqa: B023
        await until(lambda: list(engine.loaded.values()) == [first, newest])
        assert models.model_name(running) == f"tuned@{first}"
        del running
        await until(lambda: list(engine.loaded.values()) == [newest])

        engine.is_asleep, engine.unused = True, (["layers.1", "layers.9"], ["layers.0", "layers.9"])
        publish(3)
        await until(lambda: engine.postponed)
        engine.is_asleep = False
        await until(lambda: "would ignore layers.9" in tuned.servers()[0].error)
        await until(lambda: list(engine.loaded.values()) == [newest])
        assert answers_as() == f"tuned@{newest}"
        adapters.stop()

    asyncio.run(serve())


def test_a_server_that_cannot_follow_is_refused_with_the_remedy() -> None:
    server.check_config(config(slots=3, engines=2), are_pinned=[False, True])
    for remedy, wrong in [
        ("--enable-lora --max-loras 3", config(slots=None)),
        ("--max-loras to 3", config(slots=2)),
        ("--api-server-count 1", config(slots=3, api_servers=2)),
        ("separate servers", config(slots=3, engines=2, is_moe=True)),
    ]:
        with pytest.raises(ConfigurationError, match=remedy):
            server.check_config(wrong, are_pinned=[False, True])


def test_sglang_refuses_an_adapter_from_quarry(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.argv", ["sglang", "--lora-paths", "a=/a", "--served-model-name", "quarry://models/b"])
    sglang_plugin.register()
    monkeypatch.setattr("sys.argv", ["sglang", "--lora-paths", "a=/a", "b=quarry://models/b", "--port", "1"])
    with pytest.raises(SystemExit, match="serve it with vLLM"):
        sglang_plugin.register()


def test_only_a_lora_with_both_halves_of_each_layer_is_read() -> None:
    names = ["q.lora_A.weight", "q.lora_B.weight"]
    assert read_config({"adapter_config.json": b'{"r": 8}'}, names) == {"r": 8}
    for cause, files, tensors in [
        ("not an adapter", {"config.json": b"{}"}, names),
        ("no JSON object", {"adapter_config.json": b"{"}, names),
        ("this is IA3", {"adapter_config.json": b'{"peft_type": "IA3"}'}, names),
        ("lacks q.lora_A.weight", {"adapter_config.json": b"{}"}, names[1:]),
    ]:
        with pytest.raises(ValueError, match=cause):
            read_config(files, tensors)
