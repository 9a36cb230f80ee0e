"""Follows which weights stand behind the LoRA adapters of one vLLM engine. `keys` reports the events.

vLLM's keys name an adapter by its name and path. Its workers hold it by a number, and read its files whenever they lack
that number. Once the files change or a number is reused, Quarry cannot know which weights compute a chunk. The
adapter is then private for good, because the engine's own cache may hold KV of both.

A version that the server follows in Quarry needs none of this. Its path is its ID, and its number is never reused.

`lora` is always one of vLLM's `LoRARequest`s.
"""

import logging
import uuid
from collections import deque
from dataclasses import dataclass
from typing import Any
from weakref import WeakValueDictionary, finalize

from ..._weights.live.adapters.paths import version_at
from ..identity.digest import log_settings
from ..identity.fingerprint import is_snapshot
from ..identity.lora_files import LoraFiles, is_local

_ADAPTERS_MAX = 100_000
_FINISHED_REQUESTS_MAX = 16_384

_logger = logging.getLogger("quarry_store")


class Loras:
    """The adapters that an engine has seen, and the requests that use them."""

    def __init__(self, *, spans_hosts: bool = False) -> None:
        self._spans_hosts = spans_hosts
        self._adapters: dict[tuple[str, str], _Adapter] = {}
        self._by_number: dict[int, _Adapter] = {}
        self._uses: WeakValueDictionary[str, _Use] = WeakValueDictionary()
        self._finished: deque[_Use] = deque(maxlen=_FINISHED_REQUESTS_MAX)

    def tag(self, request_id: str) -> str | None:
        """What the keys of a request must name besides the model, if anything."""
        use = self._uses.get(request_id)
        return use.adapter.tag() if use else None

    def add_request(self, request: Any) -> None:
        if request.lora_request is None or self._is_published(request.lora_request):
            # An earlier request may have had this ID.
            self._uses.pop(request.request_id, None)
            return
        use = self._uses[request.request_id] = _Use(self._activate(request.lora_request))
        # The entry lives as long as vLLM's request, and then a while longer for late stores.
        finalize(request, self._finished.append, use)

    def begin_load(self, lora: Any) -> None:
        """Reads local files before the workers do, so that a change in between shows. Others are yet to download."""
        if is_local(lora.lora_path):
            self._adapter(lora)

    def end_load(self, lora: Any, *, is_loaded: bool) -> None:
        if is_loaded:
            self._activate(lora)
            return
        # The user may complete the files and try again.
        key = lora.lora_name, lora.lora_path
        if key in self._adapters and not self._adapters[key].was_active:
            del self._adapters[key]

    def remove(self, number: int) -> None:
        self._by_number.pop(number, None)

    def flush(self) -> None:
        """The engine has dropped its own KV, and must not get that of a private adapter back."""
        for adapter in self._adapters.values():
            adapter.renew_private_tag()

    def _is_published(self, lora: Any) -> bool:
        """Whether the workers compute with the version that the path names. Only that path can load it."""
        return version_at(lora.lora_path) is not None and lora.lora_int_id not in self._by_number

    def _activate(self, lora: Any) -> "_Adapter":
        """The workers use the adapter under its number from now on."""
        adapter = self._adapter(lora)
        if not adapter.was_active:
            log_settings("a LoRA adapter from files", {"name": lora.lora_name, "path": lora.lora_path})
        adapter.was_active = True
        previous = self._by_number.get(lora.lora_int_id)
        self._by_number[lora.lora_int_id] = adapter

        if previous is None or lora.load_inplace:
            adapter.renew_private_tag()
        if previous is not None and previous is not adapter:
            cause = f"another adapter has its lora_int_id, {lora.lora_int_id}"
            previous.make_private(cause)
            if not lora.load_inplace:
                adapter.make_private(cause)
        return adapter

    def _adapter(self, lora: Any) -> "_Adapter":
        # Forgetting an adapter would hide a change of its files. The exception fails the hook, which ends all sharing.
        if max(len(self._adapters), len(self._by_number)) > _ADAPTERS_MAX:
            raise RuntimeError(f"the engine has loaded more than {_ADAPTERS_MAX} LoRA adapters; restart it")
        key = lora.lora_name, lora.lora_path
        if key not in self._adapters:
            self._adapters[key] = _Adapter(*key, spans_hosts=self._spans_hosts)
        return self._adapters[key]


class _Adapter:
    def __init__(self, name: str, path: str, *, spans_hosts: bool) -> None:
        self.was_active = False
        self._label = f"{name!r} at {path!r}"
        self._why_private: str | None = None
        self._has_warned = False
        # The path of a snapshot names its commit, so vLLM's key suffices.
        is_commit = is_snapshot(path)
        self._files = None if is_commit or spans_hosts else LoraFiles(path)
        self._tag = self._files.content() if self._files else None
        if self._files and self._tag is None:
            self.make_private("its files cannot be read")
        self._remedy = "Load it from a readable folder under a new name and ID, or restart the engine."
        if spans_hosts and not is_commit:
            self.make_private("the engine's other hosts may have other files at that path")
            self._remedy = "Load it by the path of a snapshot in Hugging Face's cache."

    def tag(self) -> str | None:
        # A worker may read the files long after a request has arrived, so each use of the keys checks them.
        if self._files and self._files.poll_change():
            self.make_private("its files have changed")

        if self._why_private and not self._has_warned:
            self._has_warned = True
            _logger.warning(
                "This engine shares no blocks of the LoRA adapter %s through Quarry, because %s. %s",
                self._label,
                self._why_private,
                self._remedy,
            )
        return self._tag

    def make_private(self, cause: str) -> None:
        self._why_private = cause
        self.renew_private_tag()

    def renew_private_tag(self) -> None:
        if self._why_private:
            self._tag = uuid.uuid4().hex


@dataclass
class _Use:
    """One request's reference to its adapter."""

    adapter: _Adapter
