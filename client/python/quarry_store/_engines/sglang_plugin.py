"""Makes SGLang follow the model that `QUARRY_WEIGHTS` names. SGLang calls this in each of its processes."""

import os
import sys


def register() -> None:
    if not (url := os.environ.get("QUARRY_WEIGHTS", "").strip()):
        return
    try:
        from .._weights.live.sglang_server import install

        install(url)
    except Exception as error:
        # SGLang would only log an exception, and then serve the weights of the model's folder.
        sys.exit(f"Quarry cannot load the weights {url}: {error}")
