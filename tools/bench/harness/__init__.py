"""Starts and stops everything that the Python benchmarks measure.

processes     child processes, and the host on which they start
network       free ports on loopback
waits         polling with a deadline
quarry        a cluster on this machine; `fleet.cluster` instead deploys one node per host of the model of links
paths         whether Quarry's clients use the fabric or the local path
redis         a Redis server
minio         a MinIO server
mooncake      Mooncake's master, store nodes and clients
command_line  the types of arguments, and the rows of tables

A store's package is imported only when that store starts, because a benchmark's environment may lack the others.
"""
