"""The parts of `gpu.py`.

setup        the sizes, and the clusters and servers that have them
report       the rows of the table, and the failures of parts
timing       the rounds of a call, and the pinned copy beside which it stands
files        describes the machine, and writes the model's files
kv           hits and cold prompts
weights      a trainer, a reader and a server of live weights
checkpoints  a trainer that saves in the background

Only the functions that need torch import it, which takes seconds in each process.
"""
