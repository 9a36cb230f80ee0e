"""Offers a cluster of the model in `fleet` more than its links or disks carry. `sweep.py` is the command.

cell       one workload, bottleneck and load: its schedule of calls, its figures and their verdict
callers    the processes that make the calls
rig        the cluster with its bottleneck, and an engine's traffic
measure    prepares a cell's cluster and runs the cell
"""
