"""The parts of `QuarryConnector` (decision 0106).

    scheduler   `manager` serves vLLM's calls. `admission` decides when a request runs, `handover` how long a decoder
                waits for a prefill server, and `stores` which chunks to store. Its client only looks chunks up.
    each rank   `worker` moves chunks between Quarry and the rows of its `pool`. `layout` cuts a chunk into values.

vLLM decides which blocks a hit needs and when they may be reused, and runs all copies to and from the device.
"""

# This checks vLLM's release before any other module imports from it.
from . import compat as compat
