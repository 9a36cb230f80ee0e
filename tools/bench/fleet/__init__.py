"""A scale model of a cluster whose links are the limit: one network namespace per host, on one switch.

`network` has the links, `cluster` Quarry's nodes with their `disks`, and `clients` the stores' clients. `model` joins
them and runs the phases of the `scenarios`, whose `figures` it records. All of it runs inside the `sandbox`, and starts
its servers through the package `harness`.
"""
