"""One scheduler's side of live weights in SGLang. SGLang plans no slices, so each rank reads whole tensors."""

from collections.abc import Callable, Iterator
from typing import Any

from .source import START_SECONDS, Source, logger
from .stage import Stage, stream, whole_tensors

HANDLER = "quarry"


class Rank:
    """The weights of this process's model."""

    current: "Rank | None" = None
    """Set in a process whose model comes from Quarry."""

    def __init__(self, source: Source) -> None:
        self._source = source
        # SGLang's loaders may keep the tensors that they are given.
        self._stage = Stage(source, whole_tensors, reuses_memory=False)
        self.version: str | None = None
        """The version that the model has, unless a copy has failed or another update has followed."""

    def start(self, config: Any) -> Iterator[tuple[str, Any]]:
        """The tensors of the current version, in place of those in the model's folder."""
        from sglang.srt.runtime_context import get_parallel

        with self._source.hold_current(get_parallel().world_group.cpu_group, START_SECONDS) as held:
            self._stage.expect(config, held)
            yield from stream(held, held.tensors)
            self._record(held.id)

    def answer(self, scheduler: Any, method: str, version: str) -> object:
        """Runs one call of the front end."""
        calls: dict[str, Callable[[], object]] = {
            "quarry_version": lambda: self.version,
            "quarry_stage": lambda: self._stage.advance(version),
            "quarry_flush": lambda: None if scheduler.flush_cache(empty_cache=False) else "busy",
            "quarry_apply": lambda: self._apply(scheduler.weight_updater, version),
        }
        return calls[method]() or ""

    def receive(self, context: object, payload: dict[str, str]) -> list[tuple[str, Any]]:
        """SGLang's handler of a weight update."""
        self._stage.take(payload["version"])
        slices, self._stage.slices = self._stage.slices, {}
        return [(name, tensor) for (name, _), tensor in slices.items()]

    def _apply(self, updater: Any, version: str) -> str:
        """Returns why it has failed, if it has."""
        from sglang.srt.managers import io_struct

        self.version = None
        begun = updater.begin_weight_update(io_struct.BeginWeightUpdateReqInput(selector="target"))
        if not begun.success:
            return str(begun.message)
        update = io_struct.PluginWeightUpdateReqInput(
            handler=HANDLER, payload={"version": version}, weight_version=version, selector="target"
        )
        replies = [updater.plugin_weight_update(update), updater.end_weight_update(io_struct.EndWeightUpdateReqInput())]
        if failures := [reply.message for reply in replies if not reply.success]:
            return str(failures[0])
        self._record(version)
        return ""

    def _record(self, version: str) -> None:
        self.version = version
        logger.info("Quarry loaded version %s of %s.", version, self._source.url)
