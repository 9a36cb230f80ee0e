"""Makes a vLLM server follow LoRA adapters without a pause. Each version is another adapter to the engine.

`server` and `follower` run in the front end, `core` in each engine's core, and `rank` and `fit` in each worker.
"""
