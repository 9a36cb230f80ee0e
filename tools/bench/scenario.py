#!/usr/bin/env python3
"""Runs one scenario on a scale model of a cluster: a network namespace per host, and shaped links to one switch.

It needs root, ip, tc, nft, curl and the package quarry_store. `quarry` and `raft-admin` come from the folder in
$QUARRY_BIN, or from the PATH. Sizes are real and links are over a hundred times slower. The clients' timeouts do not
grow with that, so check `client_wire` before you trust a rate. Each phase prints a line with these figures, and the
last line has all of them as JSON.
"""

import argparse
import json
import os
from dataclasses import fields, replace

from fleet import figures, sandbox
from fleet.clients import STORES
from fleet.model import Fleet
from fleet.network import FAULTS
from fleet.options import Options
from fleet.scenarios import SCENARIOS, Scenario


def parse() -> tuple[Scenario, Options]:
    legend = str(figures.__doc__).partition("\n")[2]
    parser = argparse.ArgumentParser(
        description=f"{__doc__}{legend}",
        epilog="\n".join(f"{name:12}{scenario.run.__doc__}" for name, scenario in SCENARIOS.items()),
        formatter_class=argparse.RawDescriptionHelpFormatter,
        argument_default=argparse.SUPPRESS,
    )
    parser.add_argument("scenario", choices=SCENARIOS)
    choices = {"store": list(STORES), "fault": list(FAULTS)}
    for it in fields(Options):
        flag, meaning = "--" + it.name.replace("_", "-"), it.metadata["help"]
        if it.default is False:
            parser.add_argument(flag, action="store_true", help=meaning)
        else:
            meaning += f" [default: {it.default}]"
            parser.add_argument(flag, type=type(it.default), choices=choices.get(it.name), help=meaning)
    given = vars(parser.parse_args())
    scenario = SCENARIOS[given.pop("scenario")]
    options = replace(scenario.defaults, **given)
    if options.store not in scenario.stores:
        parser.error(f"this scenario runs only with these stores: {', '.join(scenario.stores)}")
    if options.ipv6 and (options.store not in ("quarry", "engine") or options.fault != "none"):
        parser.error("--ipv6 works only with Quarry, and without a fault")
    if options.disk_mib_s and options.store not in ("quarry", "engine"):
        parser.error("--disk-mib-s works only with Quarry")
    if not os.path.isdir(options.dir):
        parser.error(f"there is no folder {options.dir}")
    if min(options.nodes, options.clients, options.batch, options.rounds, options.mbit) < 1:
        parser.error("--nodes, --clients, --batch, --rounds and --mbit must be at least 1")
    return scenario, replace(options, dir=os.path.abspath(options.dir))


def main() -> None:
    scenario, options = parse()

    def benchmark() -> int:
        fleet = Fleet(options)
        scenario.run(fleet, options)
        print(json.dumps(fleet.results))
        return 0

    sandbox.run(benchmark)


if __name__ == "__main__":
    main()
