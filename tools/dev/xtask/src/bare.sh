#!/usr/bin/env bash
# Enters the Debian root of `cargo xtask bare`, and runs a command as an ordinary user. Needs namespaces of its own.
set -euo pipefail
root=$1 cargo=$2 run=$3
home=/home/tester

if [ ! -d "$root$home" ]; then
    chroot "$root" useradd --create-home tester
    echo 'tester ALL=(ALL) NOPASSWD: ALL' >"$root/etc/sudoers.d/tester"
fi
mkdir -p "$root"/{opt/rust,proc,dev,sys,host,usr/local/share} "$root$home/.cargo"
for part in registry git config.toml config; do
    if [ -e "$cargo/$part" ]; then cp -a "$cargo/$part" "$root$home/.cargo/"; fi
done
if [ -d /usr/local/share/ca-certificates ]; then cp -rL /usr/local/share/ca-certificates "$root/usr/local/share/"; fi
chroot "$root" chown -R tester: /quarry "$home"
cp /etc/resolv.conf /etc/hosts "$root/etc/"
echo "127.0.0.1 localhost $(uname -n)" >>"$root/etc/hosts"

mount --bind "$root" "$root"
mount --bind "$(rustc --print sysroot)" "$root/opt/rust"
mount -o remount,bind,ro "$root/opt/rust"
mount --rbind /dev "$root/dev"
mount --rbind /sys "$root/sys"
mount -t proc proc "$root/proc"
# Some tests need user namespaces, which Linux refuses inside a chroot.
cd "$root"
pivot_root . host
hash -r
umount --lazy /host
cd /quarry
setpriv --reuid tester --regid tester --init-groups \
    env -i HOME=$home USER=tester CI=true TERM=dumb LANG=C.UTF-8 PATH=/opt/rust/bin:/usr/local/bin:/usr/bin:/bin \
    ${http_proxy:+http_proxy="$http_proxy"} ${https_proxy:+https_proxy="$https_proxy"} ${PIP_CERT:+PIP_CERT="$PIP_CERT"} \
    bash -c "$run" </dev/null
