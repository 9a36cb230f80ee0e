"""The operations of the file system, in one class for each job. `QuarryFileSystem` inherits them all.

They are classes because fsspec looks its operations up as methods. It derives the blocking ones from the async ones
whose names start with an underscore. A method that asks who is calling has a blocking form of its own, because the
async one runs on fsspec's thread and cannot see the caller's stack.
"""
