"""The inference servers of `serving.py`: vLLM's scheduler and tiers, with a sleep for the GPU."""
