# shellcheck shell=bash
# Sourced by the rehearsal scripts. Gives podman temporary storage, configuration and a network namespace.
#
# Needs root, podman, runc, netavark, aardvark-dns, iptables and iproute2. BINARIES is the folder with the two binaries.
# BASE_ARCHIVE is a Debian 12 root, so that nothing is downloaded (mmdebstrap --variant=minbase
# --include=ca-certificates,ibverbs-providers,librdmacm1,libfabric1,systemd,systemd-sysv bookworm FILE).
# `cargo xtask deploy` sets both.
set -euo pipefail
: "${BINARIES:?the folder of quarry and raft-admin}" "${BASE_ARCHIVE:?an archive of a Debian 12 root with libfabric1 and systemd}"
for tool in podman runc ip iptables nsenter "$@"; do
    command -v "$tool" >/dev/null || { echo "$0: $tool is not installed" >&2; exit 1; }
done

work=$(mktemp -d /var/tmp/quarry-rehearsal-XXXXXX)
namespace=quarry-${work##*-}
base=localhost/quarry-base:rehearsal

# Use runc and unprivileged limits, because crun rejects the cgroups and capabilities of nested containers.
mkdir -p "$work/bin"
cat >"$work/containers.conf" <<CONF
[engine]
runtime = "runc"
cgroup_manager = "cgroupfs"
events_logger = "file"
[containers]
default_ulimits = ["nofile=10000:10000", "nproc=10000:10000"]
CONF
cat >"$work/bin/podman" <<WRAPPER
#!/bin/sh
export CONTAINERS_CONF=$work/containers.conf DISABLE_HC_SYSTEMD=true
exec nsenter --net=/run/netns/$namespace $(command -v podman) --root $work/storage --runroot $work/run --tmpdir $work/tmp --network-config-dir $work/networks "\$@"
WRAPPER
chmod +x "$work/bin/podman"
export PATH="$work/bin:$PATH"

began_at=$SECONDS
step() { echo "==> $* ($((SECONDS - began_at)) s)"; }
# Retries a command until it succeeds or the given number of seconds has passed.
within() {
    local until=$((SECONDS + $1)); shift
    until "$@" >"$work/last" 2>&1; do
        [ "$SECONDS" -lt "$until" ] || { echo "gave up: $*"; cat "$work/last"; return 1; }
        read -r -t 0.3 <> <(:) || true
    done
}
clean() {
    status=$?
    if [ "$status" -ne 0 ]; then
        for name in $(podman ps -a --format '{{.Names}}' 2>/dev/null); do
            echo "--- $name"; podman logs --tail 8 "$name" 2>&1 || true
        done
    fi
    podman rm --all --force --time 0 >/dev/null 2>&1 || true
    podman network rm --force quarry_quarry >/dev/null 2>&1 || true
    podman system reset --force >/dev/null 2>&1 || true
    ip netns delete "$namespace" 2>/dev/null || true
    umount -R "$work/storage/overlay" 2>/dev/null || true
    rm -rf "$work"
    exit "$status"
}
trap clean EXIT
ip netns add "$namespace"
ip -n "$namespace" link set lo up
podman import --quiet "$BASE_ARCHIVE" "$base" >/dev/null
