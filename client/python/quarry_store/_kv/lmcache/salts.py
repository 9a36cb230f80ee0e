"""Derives the `cache_salt` of a vLLM engine's requests from its identity. It runs in vLLM's scheduler.

LMCache locks, loads and unlocks a request's chunks under one salt, so a request keeps its salt when the weights change.
That salt is then outdated, and the connector must neither load nor store under it.
"""

from typing import Any

from ..faults import contained
from ..identity.plain import NamedList, plain
from ..vllm.identity import describe
from ..vllm.keys import HOOKS, Keys
from .compat import LMCACHE
from .marks import VOID_SALT, salt_prefix, salt_suffix

_SETTINGS = ("salt", "training_run", "harmless_rpcs")
_PARALLEL_SETTINGS = (
    *("tensor_parallel_size", "pipeline_parallel_size"),
    *("decode_context_parallel_size", "prefill_context_parallel_size"),
)


class Salts:
    """The salts of one engine. `lmcache` is its `LMCacheMPSchedulerAdapter`, and `config` its `VllmConfig`."""

    def __init__(self, config: Any, kv_cache_config: Any, lmcache: Any) -> None:
        parts = describe(config, kv_cache_config) | {
            "lmcache": LMCACHE.release or LMCACHE.version,
            "chunk_tokens": lmcache.lmcache_tokens_per_chunk,
            "ranks": NamedList(**{name: getattr(config.parallel_config, name) for name in _PARALLEL_SETTINGS}),
            "servers": lmcache.parallel_strategy.n_servers,
            "groups": plain(kv_cache_config.kv_cache_groups),
            # LMCache appends its layout for decode context parallelism to the model's name.
            "interleave": lmcache.model_name.removeprefix(config.model_config.model),
        }
        extra = config.kv_transfer_config.kv_connector_extra_config
        settings = {name: extra.get(name) for name in _SETTINGS}
        self._keys = Keys(config, "through LMCache", parts, has_cpu_tier=False, **settings)

        self.was_private = False
        """Whether the GPU may hold KV that was stored only under a private salt."""

    @property
    def will_change(self) -> bool:
        """Whether the scheduler's next step sums the tensors, which outdates all salts."""
        return self._keys.weights.needs_sum

    @contained(lambda *_: VOID_SALT)
    def of(self, request: Any) -> str:
        # LMCache hashes only the IDs of the tokens, and vLLM gives all embeddings the same ID.
        if HOOKS.failure or request.prompt_embeds is not None:
            return VOID_SALT
        self.was_private |= self._lacks_evidence()
        lora = request.lora_request
        # The digest leaves a LoRA adapter's name and path to vLLM's own keys, which LMCache does not use.
        lora_names = (lora.lora_name, lora.lora_path) if lora else ()
        return self._prefix(request.request_id) + salt_suffix(request.cache_salt or None, *lora_names)

    @contained(lambda *_: False)
    def is_current(self, request_id: str, salt: str) -> bool:
        """Whether the salt stands for the weights that compute this request's KV now."""
        return not HOOKS.failure and salt.startswith(self._prefix(request_id))

    def _prefix(self, request_id: str) -> str:
        # The evidence may arrive in between. A private digest is random, so it is safe under either label.
        return salt_prefix(self._keys.digest(request_id), is_private=self._lacks_evidence())

    def _lacks_evidence(self) -> bool:
        return self._keys.weights.sharing(self._keys.version).is_private
