"""Makes SGLang follow the model that `QUARRY_WEIGHTS` names. SGLang calls this in each of its processes."""

import os
import sys
from itertools import dropwhile, takewhile


def register() -> None:
    _refuse_adapters(sys.argv)
    if not (url := os.environ.get("QUARRY_WEIGHTS", "").strip()):
        return
    try:
        from .._weights.live.sglang_server import install

        install(url)
    except Exception as error:
        # SGLang would only log an exception, and then serve the weights of the model's folder.
        sys.exit(f"Quarry cannot load the weights {url}: {error}")


def _refuse_adapters(arguments: list[str]) -> None:
    """SGLang would load the model first, and then take the URL for a repository of Hugging Face."""
    option = list(dropwhile(lambda it: not it.startswith("--lora-path"), arguments))
    for value in option[:1] + list(takewhile(lambda it: not it.startswith("--"), option[1:])):
        if "quarry://" in value.lower():
            sys.exit(
                f"SGLang cannot follow an adapter in Quarry ({value}): serve it with vLLM, "
                "or publish the merged model and name that in QUARRY_WEIGHTS"
            )
