"""What the adapters for vLLM, SGLang and LMCache need besides the block client.

Modules without an engine's name serve all engines. `model_files` and `tensor_sums` find evidence of an engine's
weights, `weights` decides by it whether the engine shares its blocks, and `identity` turns the result into a digest.
For each engine, `*_compat` has the differences between its releases, and `*_keys` derives its keys.
"""
