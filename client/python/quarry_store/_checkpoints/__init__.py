"""Runs the rules of checkpoints, which the crate `quarry-checkpoint` decides, for the front ends.

`saves` runs the steps of a save. `folder` adds what `dcp` and `huggingface` share, and `by_url` what `fsspec` needs.
"""
