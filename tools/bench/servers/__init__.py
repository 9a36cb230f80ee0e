"""The inference servers of `serving.py` and `engines.py`.

vllm_model       vLLM's scheduler and tiers, with a sleep for the GPU
sglang_server    starts a real SGLang server on the CPU
sglang_launcher  that server's program, which times the calls of its store
"""
