# shellcheck shell=bash disable=SC2154 # tools/test sets cargo_test
# The suites of `tools/test --long`, which sources this file. Unlike the gate, they load the host's libfabric.

long_suites="manual programs libfabric abuse journal origins protocol costs verbs limited local checkpoints overload soak losses engines s3 upgrade deploy kubernetes bare dist"

# The programs that a suite needs, beyond those that tools/setup installs.
programs_of() {
    case $1 in
        programs) echo kubectl promtool chromium systemd-analyze ;;
        manual | origins | verbs | checkpoints | s3) echo micromamba ;;
        deploy) echo mmdebstrap kubectl podman runc /usr/lib/podman/{netavark,aardvark-dns} iptables ip nsenter ;;
        kubernetes) echo micromamba mmdebstrap buildah catatonit containerd runc /usr/lib/cni/ptp iptables ip curl openssl ;;
        overload) echo ip tc curl unshare ;;
        soak) echo ip curl unshare nsenter mkfs.ext4 ;;
        bare) echo mmdebstrap ;;
        dist) echo micromamba mmdebstrap ;;
    esac
}

# The tests of values, objects and adapters, but for those that examine one-sided reads, need an administrator, or
# send raw calls under their client's writer ID.
limited() {
    step limited-values tools/suites pick e2e batches:: blocks:: drops:: eviction:: hints:: leased_hits:: leases:: moves:: \
        pins:: shards:: tier:: values:: versions::
    step limited-durable tools/suites run durable --skip={history::,upgrade::,metrics_stop_growing_}
    step limited-objects tools/suites run objects --skip={eight_readers_share_,a_page_that_outlasts_its_ticket_,an_abort_after_the_publish_} \
        --skip={a_folder_stays_in_the_cluster_,a_conditional_delete_spares_,conditions_hold_also_for_,a_restored_shard_finds_}
    step limited-python tools/test-python --installed tests/test_{values,objects,multipart,blocks,buffers,asyncio}.py tests/engines \
        --deselect=tests/test_values.py::test_exist_ok_ \
        --deselect=tests/test_objects.py::test_{a_folder_is_listed_,namespaces_and_arguments_,a_namespace_with_overwrite_}
    step limited-verbs tools/test-verbs --built values::both_classes values::a_limited_engine
}

# The suites of clusters with every transfer on the local path, but for the tests that watch or block the fabric's ports.
local_path() {
    local suite skips=(--skip={a_data_node_listens_only_in_,puts_and_gets_use_every_rail_,blocked_fabric_fails_only_,a_bad_path_costs_only_})
    for suite in e2e faults abuse durable objects; do step "local-$suite" tools/suites run "$suite" "${skips[@]}"; done
    # These tests stall a read by freezing its data node, whose memory stays readable on the local path.
    step local-python tools/test-python --installed tests/test_{values,objects,blocks,buffers,asyncio}.py tests/engines \
        --deselect=tests/test_asyncio.py::test_{a_cancelled_get_never_writes_,cancelling_reads_fails_} \
        --deselect=tests/engines/test_lmcache.py::test_a_stalled_cluster_
}

run_long() {
    local scenario release
    case $1 in
        manual) step manual tools/dev/manual/build ;;
        programs) optional ;;
        libfabric)
            suites "fabric client e2e faults crash"
            step newest-libfabric cargo xtask libfabric --built
            ;;
        abuse)
            suites "abuse durable" env QUARRY_ABUSE_TIMES=25
            suites objects env QUARRY_ABUSE_TIMES=20
            ;;
        journal)
            step journal env QUARRY_ABUSE_TIMES=25 tools/suites run unit journal::
            step damage env QUARRY_ABUSE_TIMES=30 tools/suites run unit store::tests::damage::
            ;;
        origins) step origins tools/suites run origins --ignored ;;
        protocol)
            step models env QUARRY_ABUSE_TIMES=2 cargo test --locked --package quarry-models -- --include-ignored
            step mutants tools/suites run seeds --ignored
            for scenario in cache grey partitions durable journals objects overwrites uploads eviction rollback tier rings; do
                step "sim-$scenario" cargo xtask sim --scenario "$scenario" --seeds 1000
            done
            ;;
        costs)
            step state-figures cargo test --locked --release --package quarry-meta-state --test figures -- --ignored --test-threads 1
            step idle-raft cargo test --locked --release --package quarry-raft --test raft -- --ignored --test-threads 1 idle::
            ;;
        verbs) step verbs tools/test-verbs --built --long ;;
        limited) QUARRY_TEST_LIMITED=1 limited ;;
        local) QUARRY_LOCAL_PATH=always local_path ;;
        checkpoints)
            step checkpoints env QUARRY_ABUSE_TIMES=10 tools/test-python --installed -o faulthandler_timeout=0 tests/checkpoints
            step published-models tools/test-python --installed tests/checkpoints/long_published_models.py
            step fsspec tools/test-python --installed tests/filesystem/long_abstract_suite.py
            step torchtitan tools/test-python --torchtitan
            ;;
        overload)
            local python=(env QUARRY_BIN="$target/debug" "$target/python/bin/python")
            step sweep "${python[@]}" tools/bench/sweep.py --jobs 2
            step many-writers "${python[@]}" tools/bench/sweep.py --workloads save --loads 256 --callers 256 --object 8
            step many-readers "${python[@]}" tools/bench/sweep.py --workloads load origin --loads 256 --callers 256 --object 8
            # The copies of nine values lie evenly on the three nodes.
            step many-servers "${python[@]}" tools/bench/sweep.py --workloads follow get-many --loads 256 --callers 256 --object 9 --mib-s 50
            step limited-servers "${python[@]}" tools/bench/sweep.py --workloads follow --loads 256 --callers 256 --object 9 --mib-s 50 --limited
            step many-trainers "${python[@]}" tools/bench/sweep.py --workloads publish put-many --loads 256 --callers 256 --object 4 --mib-s 50
            step large-gets "${python[@]}" tools/bench/sweep.py --workloads get-many --loads 32 --callers 32 --object 96 --value 32 --mib-s 72
            # Two of these values fill an extent, so that the nodes have room for all.
            step large-puts "${python[@]}" tools/bench/sweep.py --workloads put-many --loads 32 --callers 32 --object 30 --value 30 --mib-s 24
            step teams "${python[@]}" tools/bench/sweep.py --teams
            step training "${python[@]}" tools/bench/training.py
            ;;
        soak) step soak env QUARRY_BIN="$target/debug" "$target/python/bin/python" tools/bench/soak.py --seed "${QUARRY_SEED:-1}" ;;
        losses) step losses tools/test-python --installed -s -o faulthandler_timeout=0 tests/losses/long_losses.py ;;
        engines)
            step model tools/test-python --installed --model
            step gpu-tests-on-cpu tools/test-gpu --cpu
            step gpu-benchmark-on-cpu tools/bench/gpu.sh --small
            # The gate has run the tests that the connector and the tier share only with the connector.
            step vllm-tier env QUARRY_TEST_TIER=1 tools/test-engine --installed vllm==0.36.0
            for release in vllm==0.34.0 vllm==0.35.0 sglang==0.5.23; do
                step "$release" tools/test-engine --installed --serve "$release"
            done
            for release in lmcache==0.5.6 lmcache==0.5.7.post1; do
                step "$release" tools/test-engine --installed --serve "$release" vllm==0.33.0
            done
            ;;
        s3) step s3-tools tools/test-python --s3-tools ;;
        upgrade) step upgrade cargo xtask upgrade --built ;;
        deploy | bare) step "$1" cargo xtask "$1" ;;
        kubernetes)
            # The test of the upgrade from the last release builds its programs.
            release=$target/upgrade/b4d83a93
            [ -x "$release/raft-admin" ] || step upgrade cargo xtask upgrade --built
            step kubernetes "$target/python/bin/python" tests/kubernetes/run.py --released "$release"
            ;;
        dist) step dist cargo xtask dist --test ;;
    esac
}

# Refuses at once what would otherwise fail, or be skipped, hours later.
check_long() {
    local suite program missing=() chosen=${*:-$long_suites}
    [ "$(id -u)" = 0 ] || missing+=(root)
    for suite in $chosen; do
        if [[ " $long_suites " != *" $suite "* ]]; then
            echo "tools/test: --long has no suite $suite; it has: $long_suites" >&2
            exit 2
        fi
        for program in $(programs_of "$suite"); do command -v "$program" >/dev/null || missing+=("$program"); done
    done
    if [ ${#missing[@]} -gt 0 ]; then
        echo "tools/test: --long needs $(printf '%s\n' "${missing[@]}" | sort -u | paste -sd ' ')" >&2
        exit 1
    fi
}

# Runs the named suites, or all.
long() {
    local suite chosen=${*:-$long_suites}
    step emulators tools/dev/emulators install
    # shellcheck disable=SC2046 # one word per suite
    step build tools/suites build $(tools/suites list)
    step wheel tools/test-python --install
    stop_if_failed
    for suite in $chosen; do run_long "$suite"; done
}
