"""Turns the calls of a phase and the switch's counters into its figures.

done         the share of the payload that was stored or found
prefixes     the same for a get, counting in each call only the blocks before its first miss
of_ideal     the rate, over that of evenly loaded links, or disks if those are slower
by_bytes     the most that of_ideal could be, given the bytes on the busiest link; independent of CPU time
at_once      data nodes at work together: all their bytes, over those of the busiest one in each sample
client_wire  bytes on the clients' links per payload byte
node_shares  each data node's percentage of the bytes
cpu_idle     the idle share of the whole machine; near 0, rates may be too low
"""

from collections.abc import Iterable
from dataclasses import dataclass
from itertools import pairwise

from .network import Traffic
from .options import MIB, WRITES, Options, Verb

ERROR_CHARS_MAX = 400


@dataclass(frozen=True)
class Call:
    seconds: float
    # Whether each key succeeded.
    done: list[bool]
    error: str


def leading(flags: Iterable[bool]) -> int:
    """The number of hits before the first miss."""
    return [*flags, False].index(False)


@dataclass(frozen=True)
class Phase:
    options: Options
    verb: Verb
    clients: set[int]
    nodes: list[int]
    mbit: dict[int, float]
    calls: list[Call]
    # The counters at the start, at short intervals, and at the end.
    samples: list[dict[int, Traffic]]
    seconds: float
    idle_seconds: float

    def figures(self, is_paced: bool) -> dict[str, object]:
        """A paced phase has no rates."""
        asked = sum(len(call.done) for call in self.calls)
        moved = _between(self.samples[0], self.samples[-1])
        at_clients = sum(moved[host].sent if self.verb in WRITES else moved[host].received for host in self.clients)
        at_nodes, times = self._at_nodes(moved), sorted(call.seconds for call in self.calls)
        figures: dict[str, object] = {"done": round(self._done() / asked, 3)}
        if self.verb == "get":
            figures["prefixes"] = round(sum(leading(call.done) for call in self.calls) / asked, 3)
        if not is_paced:
            figures |= self._rates(moved)
        figures["client_wire"] = round(at_clients / asked / self.options.size(self.verb), 2)
        figures["node_shares"] = [round(100 * it / (sum(at_nodes) or 1)) for it in at_nodes]
        figures["p50_p90_max_s"] = [round(times[int(at * (len(times) - 1))], 3) for at in (0.5, 0.9, 1)]
        figures["cpu_idle"] = round(self.idle_seconds / self.seconds, 2)
        if error := max(call.error for call in self.calls):
            figures["error"] = error[:ERROR_CHARS_MAX]
        return figures

    def _done(self) -> int:
        return sum(sum(call.done) for call in self.calls)

    def _at_nodes(self, moved: dict[int, Traffic]) -> list[int]:
        """The bytes of each data node in the direction of the payload."""
        return [moved[node].received if self.verb in WRITES else moved[node].sent for node in self.nodes]

    def _rates(self, moved: dict[int, Traffic]) -> dict[str, float]:
        payload = self._done() * self.options.size(self.verb)
        rates = {host: mbit * 1e6 / 8 for host, mbit in self.mbit.items() if mbit}
        # Each copy crosses the link of a client and that of a node.
        narrower = min(sum(rates[host] for host in side) for side in (self.clients, self.nodes))
        if self.options.disk_mib_s and self.verb in ("save", "load"):
            narrower = min(narrower, len(self.nodes) * self.options.disk_mib_s * MIB)
        ideal = narrower / self.options.copies_moved(self.verb)
        busiest_seconds = max(max(moved[host]) / rate for host, rate in rates.items()) or self.seconds
        peaks = sum(max(self._at_nodes(_between(*pair))) for pair in pairwise(self.samples))
        return {
            "mib_s": round(payload / self.seconds / MIB, 1),
            "of_ideal": round(payload / self.seconds / ideal, 2),
            "by_bytes": round(payload / busiest_seconds / ideal, 2),
            "at_once": round(sum(self._at_nodes(moved)) / (peaks or 1), 1),
        }


def _between(then: dict[int, Traffic], now: dict[int, Traffic]) -> dict[int, Traffic]:
    return {host: Traffic(now[host].sent - it.sent, now[host].received - it.received) for host, it in then.items()}
