"""Starts engines with the connector or with the tier, for the tests of the code that they share.

The gate takes the connector. `QUARRY_TEST_TIER=1` selects the tier, and so does a release of vLLM without the other.
"""

import os

import vllm_rig

IS_CONNECTOR = not (os.environ.get("QUARRY_TEST_TIER") or vllm_rig.VLLM.is_before((0, 36)))

if IS_CONNECTOR:
    from vllm_ranks_rig import start
else:
    from vllm_rig import start

__all__ = ["IS_CONNECTOR", "start"]
