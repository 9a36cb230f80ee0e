"""Offers a cluster of the model in `fleet` more than its links or disks carry. `sweep.py` is the command.

cell       one workload, bottleneck and load: its schedule of calls, its figures and their verdict
callers    the processes that make the calls
rig        the cluster with its bottleneck, and an engine's traffic
measure    prepares a cell's cluster and runs the cell

teams      the cells with two teams, their figures and their verdict
hosts      the process of each team
neighbours runs such a cell
"""
