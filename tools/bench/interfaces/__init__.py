"""The cases of `breadth.py`. A *group* is a function that times some cases once, and removes what it has stored.

cases     the name, label and rival of each case; the manual's table reads them too
rig       the servers and clients that the groups share
timer     times both sides of a case, and checks their results
values    the start of a process; values, also with asyncio
objects   small and large objects from Python
commands  the `quarry` command
files     fsspec, and PyTorch's distributed checkpoints
gateway   an S3 client
compiled  Go and Rust; the Go program is in `go`
"""
