"""What the KV caches of vLLM, SGLang and LMCache need besides the block client.

`identity` decides which engines may share blocks. In each engine's folder, `compat` has the differences between its
releases, and `keys` derives its keys. The modules beside them serve all engines.
"""
