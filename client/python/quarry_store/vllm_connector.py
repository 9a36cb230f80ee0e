"""The connector for vLLM. See docs/use/engines/vllm.md.

vLLM finds it by its name, through an entry point of this package. It is vLLM's own `OffloadingConnector`, with Quarry
in the place of the CPU's cache. `_kv/vllm/connector` has its parts.
"""

import copy
import logging
from collections.abc import Mapping
from typing import Any

# This checks vLLM's release, so it precedes the imports from vLLM.
from ._kv.vllm.connector.compat import VLLM

# isort: split
from vllm.distributed.kv_transfer.kv_connector.v1.offloading_connector import OffloadingConnector
from vllm.v1.kv_offload.base import OffloadingSpec
from vllm.v1.kv_offload.factory import OffloadingSpecFactory

from ._kv.identity.digest import show_log
from ._kv.vllm.chats import guard_messages
from ._kv.vllm.connector import layout, metrics
from ._kv.vllm.connector.manager import Manager
from ._kv.vllm.connector.settings import Settings, check_policy, read_settings, vllm_settings
from ._kv.vllm.connector.worker import Worker
from ._kv.vllm.evidence import starting_core
from ._kv.vllm.hosts import Hosts, view_of_files
from ._kv.vllm.identity import describe
from ._kv.vllm.keys import Keys

__all__ = ["QuarryConnector"]

_logger = logging.getLogger("quarry_store.keys")


class QuarryConnector(OffloadingConnector):
    """Shares the KV cache of vLLM servers. The scheduler looks chunks up, and each rank loads and stores its slice."""

    def __init__(self, vllm_config: Any, role: Any, kv_cache_config: Any) -> None:
        show_log()
        transfer = vllm_config.kv_transfer_config
        # By default, vLLM fails a request whose load has failed.
        transfer.kv_load_failure_policy = "recompute"
        with VLLM.starting():
            self._settings = read_settings(vllm_config, kv_cache_config)
            super().__init__(_for_vllm(vllm_config, self._settings), role, kv_cache_config)
        self._config = vllm_config
        self._cache = kv_cache_config
        self._has_started = self._has_sibling = False
        if self.connector_worker:
            self.connector_worker.spec.kv_cache_config = kv_cache_config

    @classmethod
    def build_prom_metrics(cls, vllm_config: Any, *arguments: Any, **options: Any) -> Any:
        return super().build_prom_metrics(_for_vllm(vllm_config, None), *arguments, **options)

    @classmethod
    def build_kv_connector_stats(cls, data: dict[str, Any] | None = None) -> Any:
        return metrics.LoggedStats(data=data or {})

    def get_kv_connector_stats(self) -> Any:
        return self._worker.counters.take() if self.connector_worker else super().get_kv_connector_stats()

    # Each rank.

    def get_handshake_metadata(self) -> Any:
        worker = self._worker
        return layout.Report(
            self._config.parallel_config.rank,
            worker.layout,
            self._settings.blocks_per_chunk,
            worker.client.namespace,
            worker.pool.rows,
            describe(self._config, self._cache),
            view_of_files(self._config),
        )

    def unregister_kv_caches(self) -> None:
        """The engine is about to sleep, which unmaps the device's blocks."""
        self._worker.leave_device()

    # The scheduler.

    def set_xfer_handshake_metadata_pp_aware(self, metadata: Mapping[Any, Any]) -> None:
        """vLLM calls this while it constructs the engine, and again whenever the engine wakes up."""
        # New keys would forget the updates of the weights.
        if self._has_started:
            return
        self._has_started = True

        config, manager, given = self._config, self._manager, self._settings.given
        if core := starting_core():
            outer = core.vllm_config.kv_transfer_config
            self._has_sibling = outer is not config.kv_transfer_config
            check_policy(outer)
        reports = sorted(metadata.values(), key=lambda it: it.rank)
        namespace = manager.client.namespace
        layout.check_ranks(reports, config.parallel_config.world_size, self._settings.blocks_per_chunk, namespace)

        with VLLM.starting():
            keys = Keys(
                config,
                f"namespace {namespace!r}",
                layout.describe_ranks(describe(config, self._cache), manager.spec, config.parallel_config, reports),
                # vLLM keeps offering the chunks of a finished request until the connector is reset.
                has_cpu_tier=True,
                hosts=Hosts(config, {it.rank: it.view_of_files for it in reports}),
                salt=given.get("salt"),
                training_run=given.get("training_run"),
                harmless_rpcs=given.get("harmless_rpcs"),
            )
            manager.start(keys, self.scheduler.config, reports)

    def on_new_request(self, request: Any) -> None:
        self._manager.add_request(request, has_sibling=self._has_sibling)
        super().on_new_request(request)

    def may_load_async(self, request: Any) -> bool:
        """With `--max-num-inflight-kv-loads`, hits then load while the batch is full."""
        return True

    def get_num_new_matched_tokens(self, request: Any, num_computed_tokens: int) -> tuple[int | None, bool]:
        if self._manager.may_walk(request, num_computed_tokens):
            tokens, is_async = super().get_num_new_matched_tokens(request, num_computed_tokens)
            if tokens is not None and self._manager.accepts(request, tokens):
                return tokens, is_async
        return None, False

    def build_connector_meta(self, scheduler_output: Any) -> Any:
        self._manager.observe_step(scheduler_output.num_scheduled_tokens)
        return super().build_connector_meta(scheduler_output)

    def request_finished(self, request: Any, block_ids: Any) -> tuple[bool, dict[str, Any] | None]:
        return self.request_finished_all_groups(request, (block_ids,))

    def request_finished_all_groups(self, request: Any, block_ids: Any) -> tuple[bool, dict[str, Any] | None]:
        keeps_blocks, _ = super().request_finished_all_groups(request, block_ids)
        return keeps_blocks, self._manager.promise(request)

    @property
    def _manager(self) -> Manager:
        manager: Manager = self.scheduler.manager
        return manager

    @property
    def _worker(self) -> Worker:
        worker: Worker = self.connector_worker.worker
        return worker


class _Spec(OffloadingSpec):
    """vLLM constructs it in the connector's constructor, and asks it for the manager or for a rank's worker."""

    extra_config_keys = OffloadingSpec.extra_config_keys | {"quarry"}
    kv_cache_config: Any = None

    @classmethod
    def build_metric_definitions(cls, extra_config: dict[str, Any]) -> dict[str, Any]:
        return metrics.definitions()

    def get_manager(self) -> Manager:
        return Manager(self, self.extra_config["quarry"])

    def get_worker(self, kv_caches: Any) -> Worker:
        with VLLM.starting():
            chosen = layout.choose_layout(self, self.kv_cache_config, kv_caches)
            worker = Worker(self.extra_config["quarry"], chosen, kv_caches)
        _logger.info(
            "Quarry, rank %d: stores each chunk of %d tokens as %d values of up to %d KiB, through a pool of %d MiB.",
            self.config.parallel.rank,
            max(self.tokens_per_block) * self.blocks_per_chunk,
            len(chosen.shards),
            max(chosen.value_bytes) >> 10,
            len(worker.pool.memory) >> 20,
        )
        return worker


OffloadingSpecFactory.register_spec("QuarrySpec", __name__, "_Spec")
guard_messages(QuarryConnector.__name__)


def _for_vllm(config: Any, settings: Settings | None) -> Any:
    """A copy of the configuration with the settings that vLLM's own code reads. The user's stay as they are."""
    config, transfer = copy.copy(config), copy.copy(config.kv_transfer_config)
    transfer.kv_connector_extra_config = vllm_settings(transfer.kv_connector_extra_config, settings)
    config.kv_transfer_config = transfer
    return config
