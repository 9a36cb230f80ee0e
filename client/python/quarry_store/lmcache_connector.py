"""LMCache's connector for vLLM, with keys that name the weights. See docs/use/engines/lmcache.md.

LMCache's own keys name a model only by its path, and omit a request's LoRA adapter.
"""

from typing import Any

from ._kv.lmcache.compat import LMCACHE, check_vllm
from ._kv.lmcache.marks import VOID_SALT
from ._kv.lmcache.members import CONNECTOR_MEMBERS, check_members
from ._kv.lmcache.ranks import mark_scheduler, mark_worker
from ._kv.vllm.chats import guard_messages

check_vllm()
with LMCACHE.importing():
    from lmcache.integration.vllm.lmcache_mp_connector import LMCacheMPConnector
    from lmcache.integration.vllm.lmcache_mp_metadata import LMCacheMPRequestState
    from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorRole

    from ._kv.lmcache.salts import Salts

    check_members(CONNECTOR_MEMBERS)

__all__ = ["QuarryLMCacheConnector"]


class QuarryLMCacheConnector(LMCacheMPConnector):
    """The class that vLLM's `kv_connector` names. It takes all settings of `LMCacheMPConnector`.

    It replaces each request's `cache_salt` with a digest of the engine's configuration, its weights, the request's LoRA
    adapter and that salt. A request that spans a change of the weights neither loads nor stores under its old digest.
    """

    def __init__(self, vllm_config: Any, role: Any, kv_cache_config: Any = None) -> None:
        super().__init__(vllm_config, role, kv_cache_config)
        with LMCACHE.starting():
            if role == KVConnectorRole.SCHEDULER:
                self._salts = Salts(vllm_config, kv_cache_config, self.scheduler_adapter)
                mark_scheduler(self.scheduler_adapter)
            else:
                mark_worker(self.worker_adapter)

    def on_new_request(self, request: Any) -> None:
        # An eager lookup under a salt that is about to change would cost the request its hit.
        if self.role == KVConnectorRole.SCHEDULER and not self._salts.will_change:
            super().on_new_request(request)

    def get_num_new_matched_tokens(self, request: Any, num_computed_tokens: int) -> tuple[int | None, bool]:
        tokens, is_async = super().get_num_new_matched_tokens(request, num_computed_tokens)
        if tokens and self._is_outdated(self.request_trackers[request.request_id]):
            # LMCache unlocks a hit that vLLM does not take, in `update_state_after_alloc`.
            return 0, False
        return tokens, is_async

    def update_state_after_alloc(self, request: Any, blocks: Any, num_external_tokens: int) -> None:
        tracker = self.request_trackers[request.request_id]
        loads_nothing = tracker.state == LMCacheMPRequestState.PREFETCHING and not num_external_tokens
        super().update_state_after_alloc(request, blocks, num_external_tokens)
        if loads_nothing and self._is_outdated(tracker):
            # The request holds no locks and has computed nothing, so it can go on as a miss under the current salt.
            tracker.cache_salt = self._salts.of(request)
            tracker.num_lmcache_hit_tokens = tracker.num_stored_tokens = 0

    def build_connector_meta(self, scheduler_output: Any) -> Any:
        metadata = super().build_connector_meta(scheduler_output)
        for transfer in list(metadata.requests):
            if transfer.direction == "STORE" and self._is_outdated(transfer):
                if self.lazy_offload:
                    # LMCache has pinned the blocks until the workers report this store.
                    transfer.cache_salt = VOID_SALT
                else:
                    metadata.requests.remove(transfer)
        return metadata

    def _get_or_create_request_tracker(self, request: Any) -> Any:
        earlier = self.request_trackers.get(request.request_id)
        tracker = super()._get_or_create_request_tracker(request)
        if tracker is not earlier:
            tracker.cache_salt = self._salts.of(request)
            # LMCache 0.5.7 assumes that it has the prefix in the GPU's cache, and would never store it for others.
            tracker.need_full_lookup = self._salts.was_private
        return tracker

    def _is_outdated(self, tracker_or_transfer: Any) -> bool:
        return not self._salts.is_current(tracker_or_transfer.request_id, tracker_or_transfer.cache_salt)


guard_messages(QuarryLMCacheConnector.__name__)
