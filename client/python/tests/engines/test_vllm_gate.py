"""The gate of live weights in front of a stand-in for vLLM's core."""

from types import SimpleNamespace
from typing import Any

from quarry_store._weights.live import vllm_gate as gate

ADD, UTILITY = SimpleNamespace(name="ADD"), SimpleNamespace(name="UTILITY")
SLEEP = 0, 0, "sleep", (1,)


class Core:
    def __init__(self, running: int) -> None:
        self.running, self.is_paused = running, False
        self.events: list[object] = []
        self.scheduler = SimpleNamespace(get_num_unfinished_requests=lambda: self.running)

    def _handle_client_request(self, kind: Any, request: Any) -> None:
        self.events.append(request)
        self.is_paused |= request == SLEEP

    def is_sleeping(self) -> bool:
        return self.is_paused

    def pause_scheduler(self, *_: object) -> None:
        self.is_paused = True

    def resume_scheduler(self) -> None:
        self.events.append("resumed")
        self.is_paused = False


def test_a_sleep_during_the_drain_postpones_the_switch_and_lasts() -> None:
    core = Core(running=1)
    assert gate.quarry_close_gate(core, drains=True) == gate.DRAINING
    core._handle_client_request(UTILITY, SLEEP)
    core.running = 0
    assert gate.quarry_close_gate(core, drains=True) == gate.ASLEEP
    gate.quarry_open_gate(core)
    assert core.is_paused


def test_a_sleep_during_the_switch_follows_it() -> None:
    core = Core(running=0)
    assert gate.quarry_close_gate(core, drains=True) == gate.CLOSED
    core._handle_client_request(ADD, "request")
    core._handle_client_request(UTILITY, SLEEP)
    gate.quarry_pause(core, "wait")
    gate.quarry_open_gate(core)
    assert core.events == ["resumed", "request", SLEEP]
