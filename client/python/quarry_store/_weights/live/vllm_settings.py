"""The settings of `--load-format quarry`, which vLLM passes as `--model-loader-extra-config`."""

from dataclasses import dataclass, fields
from typing import Any

from ...errors import ConfigurationError
from .source import START_SECONDS, Source

LOAD_FORMAT = "quarry"
APPLY = "quarry_apply"
"""The workers' method that copies a staged version into the model."""
QUERIES = ("quarry_stage", "quarry_successor", "quarry_version")
"""Their methods that keep the weights."""


@dataclass(frozen=True)
class Settings:
    weights: str
    follow: bool = True
    running_requests: str = "finish"
    start_timeout: float = START_SECONDS
    cluster: str | None = None
    credentials: str | None = None

    @classmethod
    def of(cls, load_config: Any) -> "Settings":
        given = dict(load_config.model_loader_extra_config or {})
        names = [field.name for field in fields(cls)]
        if unknown := sorted(given.keys() - names):
            raise ConfigurationError(f"Quarry's loader has no setting {unknown[0]!r}, only {', '.join(names)}")
        if "weights" not in given:
            example = '{"weights": "quarry://NAMESPACE/MODEL"}'
            raise ConfigurationError(f"--load-format quarry needs --model-loader-extra-config '{example}'")
        settings = cls(**given)
        if not isinstance(settings.follow, bool):
            raise ConfigurationError(f"the setting 'follow' must be true or false, but is {settings.follow!r}")
        if settings.running_requests not in ("finish", "resume"):
            found = settings.running_requests
            raise ConfigurationError(f"the setting 'running_requests' must be 'finish' or 'resume', but is {found!r}")
        if not isinstance(settings.start_timeout, int | float) or not settings.start_timeout > 0:
            raise ConfigurationError(f"the setting 'start_timeout' must be seconds, but is {settings.start_timeout!r}")
        return settings

    def source(self) -> Source:
        return Source(self.weights, self.cluster, self.credentials)


def has_plugin() -> bool:
    """Whether vLLM starts the endpoint plug-in."""
    from vllm import envs

    return "quarry" in (envs.VLLM_PLUGINS or ())
