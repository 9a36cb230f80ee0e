"""Gathers the evidence of a vLLM engine's weights: from its files, and from the tensors of its workers."""

import inspect
import re
from concurrent.futures import Future
from typing import Any

from huggingface_hub import constants
from vllm.v1.engine.core import EngineCore

from ..._weights.live.vllm_settings import LOAD_FORMAT
from ..identity.fingerprint import cached_repository
from ..identity.model_files import examine_in_background
from ..identity.sharing import Evidence
from ..identity.tensor_sums import of_all_ranks, sum_tensors
from .identity import draft_of

# These read nothing but the model's own folder or repository. Others take the weights from a peer, a daemon or a URL.
_FILE_LOADERS = {
    *("auto", "bitsandbytes", "fastsafetensors", "gguf", "hf", "instanttensor", "mistral", "pt"),
    *("runai_streamer", "runai_streamer_sharded", "safetensors", "sharded_state"),
}
_SUM_SECONDS_MAX = 300.0
# vLLM begins an instance's ID with the time at which it has made the configuration, in nanoseconds.
_CONFIGURED_AT = re.compile(r"\d{19}")


def starting_core() -> Any:
    """The `EngineCore` that is constructing a connector, if there is one. vLLM gives a connector no way to it."""
    frame = inspect.currentframe()
    while frame := frame and frame.f_back:
        if isinstance(core := frame.f_locals.get("self"), EngineCore):
            return core
    return None


def locations(config: Any) -> list[list[str | None]]:
    """Where the model and its draft model come from. Only a name for the weights needs this beside it."""
    return [[model.model_weights or model.model, model.revision] for model, _ in _models(config)]


def examine_files(config: Any) -> Future[Evidence]:
    """The evidence of the weights that an engine with this `VllmConfig` has just loaded."""
    sources: list[str] = []
    for model, load in _models(config):
        if load.load_format not in _FILE_LOADERS:
            return _known(Evidence(gap=f"The loader {load.load_format!r} reads no local folder.", allows_name=True))
        # Online, vLLM resolves the revision once. Offline, it replaces the name by a path in the cache.
        if commit := getattr(model.revision, "resolved", None):
            repository = cached_repository(load.download_dir or constants.HF_HUB_CACHE, model.model)
            sources.append(str(repository / "snapshots" / commit))
        else:
            sources.append(model.model_weights or model.model)

    configured_at = _CONFIGURED_AT.match(config.instance_id)
    if configured_at is None:
        return _known(Evidence(gap="This release of vLLM does not say when the engine started."))
    return examine_in_background(sources, int(configured_at[0]) / 1e9)


def published_version(core: Any) -> str | None:
    """The version that all workers have loaded from Quarry, if the engine has no other weights."""
    if core is None or core.vllm_config.load_config.load_format != LOAD_FORMAT or draft_of(core.vllm_config):
        return None
    versions = set(core.model_executor.collective_rpc("quarry_version", _SUM_SECONDS_MAX))
    return versions.pop() if len(versions) == 1 else None


def sum_workers(core: Any) -> Evidence:
    """Sums the tensors of the engine's workers, which must be awake."""
    if core is None:
        return Evidence(gap="The adapter cannot reach the engine's workers.")
    try:
        # The executor's call does not pass the hook that counts calls as updates.
        tensors = of_all_ranks(core.model_executor.collective_rpc(_sum_worker, _SUM_SECONDS_MAX))
    except Exception as error:
        return Evidence(gap=f"Its workers cannot sum their tensors: {error!r}.")
    if tensors.content and _spans_engines(core.vllm_config):
        return Evidence(tensors.content, "Other engines hold a part of its weights.", allows_name=True)
    return tensors


def _sum_worker(worker: Any) -> Evidence:
    """Runs in each worker."""
    has_draft = worker.vllm_config.speculative_config is not None
    models = [worker.get_model(), worker.get_draft_model() if has_draft else None]
    return sum_tensors([model for model in models if model is not None])


def _spans_engines(config: Any) -> bool:
    """Data-parallel engines divide the experts among them, and under `torchrun` each rank is an engine."""
    parallel = config.parallel_config
    if parallel.distributed_executor_backend == "external_launcher" and parallel.world_size > 1:
        return True
    return bool(parallel.data_parallel_size > 1 and config.model_config.is_moe)


def _models(config: Any) -> list[tuple[Any, Any]]:
    draft = draft_of(config)
    return [(config.model_config, config.load_config), *([draft] if draft else [])]


def _known(evidence: Evidence) -> Future[Evidence]:
    future: Future[Evidence] = Future()
    future.set_result(evidence)
    return future
