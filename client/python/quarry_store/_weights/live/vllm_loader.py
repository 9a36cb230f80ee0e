"""The loader behind `--load-format quarry`. Every vLLM process imports this file, so `vllm_rank` does the work."""

from typing import Any

from vllm.model_executor.model_loader.base_loader import BaseModelLoader


class QuarryLoader(BaseModelLoader):
    def download_model(self, model_config: Any) -> None:
        """Nothing is stored on disk."""

    def load_model(self, vllm_config: Any, model_config: Any, prefix: str = "") -> Any:
        from .vllm_rank import Rank, tied_as_configured

        with tied_as_configured(model_config):
            self.rank = Rank(vllm_config, model_config)
            model = super().load_model(vllm_config, model_config, prefix)
            self.rank.load_after_processing(model)
        return model

    def load_weights(self, model: Any, model_config: Any) -> None:
        self.rank.load_before_processing(model)

    def reload_model(self, vllm_config: Any, model_config: Any, model: Any, **_: object) -> None:
        self.rank.reload(model)
