"""Imports SGLang offline, and without two packages that its cache never calls. Import this module first."""

import importlib
import os
import pickle
import sys
from importlib.machinery import ModuleSpec
from importlib.util import find_spec, module_from_spec
from unittest.mock import Mock

os.environ.update(HF_HUB_OFFLINE="1", HF_HUB_DISABLE_TELEMETRY="1", DO_NOT_TRACK="1", VLLM_NO_USAGE_STATS="1")

# The Mamba cache imports the sampler, which needs this package only for custom logit processors.
if find_spec("dill") is None:
    # Torch would call the stand-in while it is imported.
    importlib.import_module("torch")
    sys.modules["dill"] = module_from_spec(ModuleSpec("dill", None))
    # SGLang 0.5.23 serializes one such processor while it is imported.
    vars(sys.modules["dill"]).update(dumps=pickle.dumps)

# SGLang 0.5.23 imports this module to print in notebooks. Other tests must not find the stand-in.
if find_spec("IPython") is None:
    sys.modules["IPython.display"] = Mock()
    importlib.import_module("sglang")
    del sys.modules["IPython.display"]

# Users get SGLang's Rust tree core, with the torch that SGLang requires. Beside the tests' newer torch, SGLang would
# silently fall back to its Python core, although the Rust one works.
importlib.import_module("sglang.srt.rust_extensions.torch_build")._MAX_SUPPORTED_TORCH = (sys.maxsize, 0)
