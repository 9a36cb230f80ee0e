"""Makes new requests wait in front of an engine's scheduler, until it has finished those that it has.

vLLM's own pause would answer them with an error. It would also leave a preempted request queued, whose answer would
then mix two versions. The front end calls these functions as methods of the engine's core.
"""

from typing import Any


def quarry_close_gate(core: Any) -> int:
    """Returns the number of unfinished requests behind the gate."""
    from vllm.v1.engine import EngineCoreRequestType

    if "quarry_waiting" not in vars(core):
        core.quarry_waiting, handle = [], core._handle_client_request

        def handle_or_keep(kind: Any, request: Any) -> None:
            # An abort may be for a request on either side.
            if kind in (EngineCoreRequestType.ADD, EngineCoreRequestType.ABORT):
                core.quarry_waiting.append((kind, request))
            if kind != EngineCoreRequestType.ADD:
                handle(kind, request)

        core._handle_client_request = handle_or_keep
    return int(core.scheduler.get_num_unfinished_requests())


def quarry_open_gate(core: Any) -> None:
    if "quarry_waiting" in vars(core):
        del core._handle_client_request
        for kind, request in vars(core).pop("quarry_waiting"):
            core._handle_client_request(kind, request)
