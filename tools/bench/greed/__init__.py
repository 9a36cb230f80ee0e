"""The parts of `soak.py`.

cluster  meta nodes with limited memory and disks
teams    the greedy teams and the modest one
faults   restarts, and the catch-up by snapshot
figures  what is sampled, and whether it levels off
"""
