"""Importing this module lets the benchmarks of this folder import `harness`, which they share with `tools/bench`."""

import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[3] / "tools/bench"))
