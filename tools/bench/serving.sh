#!/usr/bin/env bash
# Runs serving.py in a network namespace of its own. The arguments go to the script.
# It builds a release of quarry_store first. With --installed as the first argument, it measures the one in the tests'
# environment instead.
set -euo pipefail
root=$(realpath "$(dirname "$0")/../..")
python=$root/client/python
target=$(cd "$root" && realpath -m "${CARGO_TARGET_DIR:-target}")
export PATH=$target/python/bin:$PATH:/usr/sbin

if [ "${1:-}" = --installed ]; then
    shift
else
    "$root/tools/setup" python3-venv iproute2 >&2
    "$root/tools/test-python" --packages >&2
    pip install --quiet --no-deps --no-build-isolation --force-reinstall --config-settings profile=release "$python" >&2
fi

export PYTHONPATH=$python/tests:$python/tests/engines${PYTHONPATH:+:$PYTHONPATH}
# The figures stand for a cluster, so the engines use the fabric.
export OMP_NUM_THREADS=1 QUARRY_OWN_NETWORK=1 QUARRY_LOCAL_PATH=off
unset PYTHONDONTWRITEBYTECODE
exec unshare --map-root-user --net --mount \
    sh -c 'ip link set lo up && mount -t tmpfs shm /dev/shm && exec "$@"' sh python "$root/tools/bench/serving.py" "$@"
