"""The salts of Quarry's connector for LMCache, under the pinned vLLM, in which the connector itself cannot run."""

import importlib
import logging
from dataclasses import make_dataclass
from importlib.metadata import version
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

if version("vllm").startswith("0.33."):
    pytest.skip("the rig needs a vLLM with tiers", allow_module_level=True)

from vllm_rig import FULL, PROMPT, Adjust, Engine, model_config, new_core, write_model

# isort: split
from vllm.lora.request import LoRARequest

from quarry_store._kv.identity.redaction import conceal
from quarry_store._kv.lmcache.marks import is_shared, marked_server
from quarry_store._kv.lmcache.ranks import mark_scheduler, mark_worker
from quarry_store._kv.lmcache.salts import Salts
from quarry_store.errors import ConfigurationError
from support import logged_settings


def construct(self: Any, lmcache: object) -> Salts:
    """The keys find the engine's core by the name `self`."""
    return Salts(self.vllm_config, self.scheduler.kv_cache_config, lmcache)


class SaltedEngine(Engine):
    def __init__(
        self, path: Path, adjust: Adjust = lambda _: None, *, chunk_tokens: int = 256, servers: int = 1, **settings: str
    ) -> None:
        super().__init__(new_core(model_config(path), FULL, None, adjust))
        self.core.vllm_config.kv_transfer_config = SimpleNamespace(kv_connector_extra_config=settings)
        ranks = SimpleNamespace(n_servers=servers, mla_only=False)
        lmcache = SimpleNamespace(model_name=str(path), lmcache_tokens_per_chunk=chunk_tokens, parallel_strategy=ranks)
        self.salts = construct(self.core, lmcache)
        self.salts._keys.weights._files.result(60)

    def salt(self, **fields: object) -> str:
        request = self.request(PROMPT)
        vars(request).update(fields)
        return self.salts.of(request)


def test_equal_weights_have_one_salt_and_all_that_changes_a_chunk_separates(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def two_ranks(config: Any) -> None:
        config.parallel_config.tensor_parallel_size = 2

    caplog.set_level(logging.INFO, "quarry_store.keys")
    model = write_model(tmp_path / "model")
    engine = SaltedEngine(model)
    assert engine.salt() == SaltedEngine(write_model(tmp_path / "copy")).salt()
    first = logged_settings(caplog.text)

    salts = [engine.salt(cache_salt=it) for it in (None, "a", "@/\\" * 128)]
    salts += [engine.salt(lora_request=LoRARequest(name, 1, "/lora")) for name in ("sql", "chat")]
    for options in ({"adjust": two_ranks}, {"chunk_tokens": 512}, {"servers": 2}, {"salt": "1"}):
        salts.append(SaltedEngine(model, **options).salt())
    others = {"ranks.tensor_parallel_size=2", "chunk_tokens=512", "servers=2", f'salt="{conceal("1")}"'}
    assert logged_settings(caplog.text) - first == others
    salts.append(SaltedEngine(write_model(model, b"other weights")).salt())
    assert len(set(salts)) == len(salts)
    assert all(is_shared(it) and len(it) <= 128 and it.replace("-", "").isalnum() for it in salts)


def test_an_update_outdates_a_salt(tmp_path: Path) -> None:
    engine = SaltedEngine(write_model(tmp_path))
    salt = engine.salt()
    assert engine.salts.is_current("request", salt)
    engine.update(1)
    assert not engine.salts.is_current("request", salt)
    assert not is_shared(engine.salt())


@pytest.mark.parametrize(("mla_only", "servers"), [(False, [0, 0, 1, 1]), (True, [0, 0, 0, 0])])
def test_the_scheduler_and_the_workers_agree_on_the_mark_for_each_server(mla_only: bool, servers: list[int]) -> None:
    def adapter(rank: int, **more: object) -> Any:
        ranks = SimpleNamespace(mla_only=mla_only, n_servers=2, vllm_world_size=4, vllm_worker_id=rank)
        return SimpleNamespace(model_name="qwen", parallel_strategy=ranks, **more)

    echo = SimpleNamespace(lookup=lambda key, _: key.model_name, free_lookup_locks=lambda key, _: key.model_name)
    scheduler = adapter(0, req_clients={"first": echo, "second": echo})
    mark_scheduler(scheduler)
    key = make_dataclass("Key", ["model_name"])(scheduler.model_name)
    for rank, url in enumerate(["first", "first", "second", "second"]):
        worker, client = adapter(rank), scheduler.req_clients[url]
        mark_worker(worker)
        assert client.lookup(key, 2) == client.free_lookup_locks(key, 2) == worker.model_name
        assert marked_server(worker.model_name) == servers[rank]


def test_the_connector_refuses_this_vllm() -> None:
    with pytest.raises(ConfigurationError, match=r"install vLLM 0\.33, or use Quarry's own tier"):
        importlib.import_module("quarry_store.lmcache_connector")
