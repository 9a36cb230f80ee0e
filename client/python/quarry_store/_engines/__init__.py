"""What the adapters for vLLM, SGLang and LMCache need besides the block client.

`releases`, `faults`, `hooks`, `weights`, `fingerprint` and `plain` serve all engines. For each engine, `*_compat` has
the differences between its releases, and `*_keys` derives its keys.
"""
