"""SGLang's attention in torch, extended to models with a separate pool for their sliding window."""

from types import SimpleNamespace
from typing import Any

from sglang.srt.layers.attention.torch_native_backend import TorchNativeAttnBackend


class WindowAttention(TorchNativeAttnBackend):  # type: ignore[misc]
    """It ignores attention sinks, which are weights and need no cache."""

    def __init__(self, runner: Any) -> None:
        super().__init__(runner)
        self._requests, self._allocator = runner.req_to_token_pool, runner.token_to_kv_pool_allocator

    def forward_extend(self, q: Any, k: Any, v: Any, layer: Any, *arguments: Any, **options: Any) -> Any:
        self._prepare(layer, options)
        return super().forward_extend(q, k, v, layer, *arguments, **options)

    def forward_decode(self, q: Any, k: Any, v: Any, layer: Any, *arguments: Any, **options: Any) -> Any:
        self._prepare(layer, options)
        return super().forward_decode(q, k, v, layer, *arguments, **options)

    def _prepare(self, layer: Any, options: dict[str, Any]) -> None:
        """The base class would read the window's pool at the slots of the full pool."""
        options.pop("sinks", None)
        slots = self._requests.req_to_token
        if layer.sliding_window_size > 0:
            slots = self._allocator.translate_loc_from_full_to_swa(slots.long())
        self.req_to_token_pool = SimpleNamespace(req_to_token=slots)
