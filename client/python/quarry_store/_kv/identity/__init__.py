"""Decides which engines may share their blocks.

`model_files` and `tensor_sums` find evidence of an engine's weights, `sharing` decides by it whether the engine shares
its blocks, and `digest` turns the result into the part of a key that names the engine. It logs all that it hashes, in
the words of `listing`.
"""
