#!/usr/bin/env bash
# Runs gpu.py, in a network namespace of its own if the host allows one. The arguments go to the script.
# It installs vLLM and a release build of Quarry first, as tools/test-gpu does. The first argument may be:
#
#   --installed   use the python3 on the PATH, which has Quarry and vLLM; install nothing
#   --small       run the small form on the CPU, with the wheel that `tools/test-python --install` has installed
set -euo pipefail
root=$(realpath "$(dirname "$0")/../..")
tests=$root/client/python/tests
target=$(cd "$root" && realpath -m "${CARGO_TARGET_DIR:-target}")

case ${1:-} in
    --installed) shift ;;
    --small)
        "$root/tools/test-python" --packages
        PATH=$target/python/bin:$PATH
        PYTHONPATH=${PYTHONPATH:+$PYTHONPATH:}$("$tests/model/packages")
        ;;
    *)
        "$root/tools/test-gpu" --install >&2
        PATH=$target/python-gpu/bin:$PATH
        ;;
esac

export PYTHONPATH=$tests:$tests/model${PYTHONPATH:+:$PYTHONPATH}
export QUARRY_GPU_LOGS=${QUARRY_GPU_LOGS:-$target/gpu-logs}
# Torchrun gives a trainer one thread.
export OMP_NUM_THREADS=1
unset PYTHONDONTWRITEBYTECODE
exec "$tests/model/own-network" --if-possible python3 "$root/tools/bench/gpu.py" "$@"
