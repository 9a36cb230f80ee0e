"""Finds a model's active PEFT adapter, with the tensors and the configuration that `save_pretrained` would write.

PEFT selects and names the tensors. It would gather a `DTensor`, so it gets stand-ins for those.
"""

import json
from collections.abc import Mapping
from typing import Any, TypeAlias
from weakref import WeakKeyDictionary

import torch

from ..errors import InvalidArgumentError
from .adapters import is_tuner
from .live.fit import ADAPTER_CONFIG
from .slices import Model
from .tensors import is_instance
from .wrappers import check_whole, peft_owner, plain_name, state_inside

# These initializations subtract the adapter from the base model, or replace the base with a quantized one.
_CHANGES_BASE = ("pissa", "olora", "corda", "astra", "loftq", "lora_ga")
# Equal tensors compute something else if one of these settings differs.
_MEANING = (
    *("peft_type", "r", "lora_alpha", "rank_pattern", "alpha_pattern", "use_rslora", "alpha", "scaling"),
    *("alora_invocation_tokens", "trainable_token_indices", "layer_replication"),
)

_Keys: TypeAlias = dict[str, str]
# PEFT may ask the Hub whether the vocabulary was resized, which is too slow for every step.
_keys: WeakKeyDictionary[Any, tuple[object, _Keys]] = WeakKeyDictionary()


class ActiveAdapter:
    def __init__(self, model: Model) -> None:
        """With FSDP1, this is a collective."""
        if isinstance(model, Mapping):
            raise InvalidArgumentError(
                "a state dict has no configuration of an adapter: pass the PEFT model, or write a folder with "
                f"{ADAPTER_CONFIG} for `quarry weights import --adapter`"
            )
        if not isinstance(model, torch.nn.Module):
            raise TypeError(f"expected a PEFT model, not {type(model).__name__}")
        self._owner = peft_owner(model)
        if self._owner is None:
            raise InvalidArgumentError(
                f"this {type(model).__name__} has no PEFT adapter: add one with get_peft_model. "
                "To publish the whole model, leave adapter=True out"
            )
        self._is_peft_model = is_instance(self._owner, "peft.peft_model", "PeftModel")
        self._layers = [it for it in self._owner.modules() if is_tuner(it)]
        self._name = self._only_active()
        self._config = self._owner.peft_config[self._name]

        state = state_inside(model, self._owner)
        self.tensors, self._is_computed = self._select(state)
        for name, tensor in self.tensors.items():
            check_whole(name, tensor, is_transformers_model=True)

    def config_file(self) -> bytes:
        settings = self._config.to_dict()
        if self._is_peft_model:
            base = self._owner.get_base_model()
            settings["inference_mode"] = True
            if settings["base_model_name_or_path"] is None:
                settings["base_model_name_or_path"] = getattr(base, "name_or_path", None) or None
            if settings["task_type"] is None:
                # FSDP2 gives a model a class of its own.
                kind = next(it for it in type(base).__mro__ if not it.__name__.startswith("FSDP"))
                settings["auto_mapping"] = {"base_model_class": kind.__name__, "parent_library": kind.__module__}
        try:
            # The first pattern that matches a layer counts, so the keys keep their order.
            settings = {key: sorted(it) if isinstance(it, set) else it for key, it in settings.items()}
            return json.dumps(settings, indent=2).encode()
        except (TypeError, ValueError) as error:
            raise InvalidArgumentError(
                f"the configuration of the adapter {self._name!r} is not JSON: {error}. Correct it in peft_config"
            ) from None

    def check_base(self) -> None:
        """Raises if the adapter does not belong to the base model as servers load it."""
        method = getattr(self._config, "init_lora_weights", None)
        if isinstance(method, str) and method.lower().startswith(_CHANGES_BASE):
            raise InvalidArgumentError(
                f"init_lora_weights={method!r} has changed the base model, so the adapter does not fit the original: "
                "leave adapter=True out to publish the merged model. If the servers have the changed base, pass "
                "force=True"
            )

    def check_fillable(self, version: str, names: Mapping[str, object], config_file: bytes | None) -> None:
        """Raises unless the model computes what the version's trainer did, once `tensors` have its elements."""
        if self._is_computed:
            raise InvalidArgumentError(
                f"PEFT converts the tensors of the adapter {self._name!r} when it loads them: "
                "read them into a state dict, and pass that to set_peft_model_state_dict"
            )
        if any(it.merged for it in self._layers):
            raise InvalidArgumentError("the model has a merged adapter in its weights: call unmerge_adapter() first")
        remedy = f"create the adapter with the version's {ADAPTER_CONFIG}"
        own, theirs = json.loads(self.config_file()), json.loads(config_file or "{}")
        for key in _MEANING:
            if key in own and key in theirs and (own[key] or None) != (theirs[key] or None):
                raise InvalidArgumentError(
                    f"{key} is {theirs[key]} in version {version}, but {own[key]} in the model's adapter: {remedy}"
                )
        if differing := sorted(names.keys() ^ self.tensors.keys()):
            where = f"version {version}" if differing[0] in names else "the model's adapter"
            raise InvalidArgumentError(f"only {where} has {differing[0]!r}: {remedy}")

    def _only_active(self) -> str:
        if self._layers:
            used = [name for it in self._layers if not it.disable_adapters for name in it.active_adapters]
        else:
            # A learned prompt has no layers.
            used = self._owner.active_adapters if self._is_peft_model else []
        active: list[str] = sorted({it for it in used if it in self._owner.peft_config})
        if not active:
            raise InvalidArgumentError(
                "the model has no active adapter: choose one with set_adapter, and leave any disable_adapter block"
            )
        if len(active) > 1:
            raise InvalidArgumentError(
                f"the adapters {active} are all active, but a version has only one: choose it with set_adapter, "
                "or combine them with add_weighted_adapter"
            )
        return active[0]

    def _select(self, state: dict[str, Any]) -> tuple[dict[str, Any], bool]:
        """Also returns whether PEFT has computed any of the tensors, which are then not the model's own."""
        from peft import get_peft_model_state_dict

        shapes = self._name, self.config_file(), {key: it.shape for key, it in state.items()}
        if self._owner in _keys and _keys[self._owner][0] == shapes:
            return {name: state[key] for name, key in _keys[self._owner][1].items()}, False

        given = {
            key: torch.empty(it.shape, dtype=it.dtype, device="meta") if hasattr(it, "placements") else it
            for key, it in state.items()
        }
        sources = {id(it): key for key, it in given.items()}
        prefix = "" if self._is_peft_model else "base_model.model."
        tensors, keys = {}, {}
        for saved, tensor in get_peft_model_state_dict(self._owner, dict(given), self._name).items():
            name = prefix + plain_name(saved)
            if id(tensor) in sources:
                keys[name] = sources[id(tensor)]
            elif tensor.is_meta:
                raise InvalidArgumentError(
                    f"PEFT computes {name!r} from whole tensors, but the ranks have only parts: "
                    "call save_pretrained, and pass its folder to `quarry weights import --adapter`"
                )
            tensors[name] = state[keys[name]] if name in keys else tensor
        if len(keys) == len(tensors):
            _keys[self._owner] = shapes, keys
        return tensors, len(keys) < len(tensors)
