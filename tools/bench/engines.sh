#!/usr/bin/env bash
# Runs engines.py with Mooncake, in a network namespace of its own. The arguments go to the script.
# It measures the quarry_store that is installed in the tests' environment, which should be a release build.
set -euo pipefail
root=$(realpath "$(dirname "$0")/../..")
python=$root/client/python
target=$(cd "$root" && realpath -m "${CARGO_TARGET_DIR:-target}")
mooncake="mooncake-transfer-engine-non-cuda==0.3.13.post1"

"$root/tools/test-python" --packages
export PATH=$target/python/bin:$PATH
# In a folder of its own, because the engines behave differently when they find Mooncake.
folder=$target/engines/${mooncake/==/-}
if [ ! -d "$folder" ]; then
    rm -rf "$folder.partial"
    pip install --quiet --no-compile --no-deps --target "$folder.partial" "$mooncake"
    mv "$folder.partial" "$folder"
fi
export PYTHONPATH=$folder:$python/tests:$python/tests/model${PYTHONPATH:+:$PYTHONPATH}
exec "$python/tests/model/isolated" python "$root/tools/bench/engines.py" "$@"
