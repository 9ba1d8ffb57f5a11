#!/usr/bin/env bash
# The programs that tests need, from the system's packages: stores, a browser. The tests start servers of their
# own on free ports in temporary directories; the system's are left alone. Safe to run again; fast when all are there.
set -euo pipefail

say() { printf 'services: %s\n' "$*" >&2; }

missing=()
compgen -G '/usr/lib/postgresql/*/bin/postgres' >/dev/null || command -v postgres >/dev/null || missing+=(postgresql)
command -v redis-server >/dev/null || missing+=(redis-server)
command -v mariadb-install-db >/dev/null || missing+=(mariadb-server)
command -v pgbouncer >/dev/null || [ -x /usr/sbin/pgbouncer ] || missing+=(pgbouncer)
command -v nats-server >/dev/null || [ -x /usr/sbin/nats-server ] || missing+=(nats-server)
command -v mosquitto >/dev/null || [ -x /usr/sbin/mosquitto ] || missing+=(mosquitto)
command -v mosquitto_pub >/dev/null || missing+=(mosquitto-clients)
command -v faketime >/dev/null || missing+=(faketime)
command -v rsync >/dev/null || missing+=(rsync)
command -v ssh >/dev/null || missing+=(openssh-client)
[ -x /usr/sbin/sshd ] || missing+=(openssh-server)  # `bench folders` runs rsync over it, on loopback
command -v curl >/dev/null || missing+=(curl)
command -v ip >/dev/null || [ -x /usr/sbin/ip ] || missing+=(iproute2)
command -v nft >/dev/null || [ -x /usr/sbin/nft ] || missing+=(nftables)
[ -x /usr/sbin/miniupnpd ] || missing+=(miniupnpd-nftables)  # the program alone, without a system service
[ -x /usr/sbin/tayga ] || missing+=(tayga)
command -v chromium >/dev/null || missing+=(chromium fonts-dejavu-core fonts-inter)
command -v prometheus >/dev/null || missing+=(prometheus)
command -v nginx >/dev/null || [ -x /usr/sbin/nginx ] || missing+=(nginx-light)
command -v haproxy >/dev/null || [ -x /usr/sbin/haproxy ] || missing+=(haproxy)
command -v tinyproxy >/dev/null || missing+=(tinyproxy-bin)
command -v microsocks >/dev/null || missing+=(microsocks)
# Qt needs these also without a screen. PyInstaller needs objdump, and the shared library of Debian's Python.
has_library() { compgen -G "/usr/lib*/$1" >/dev/null || compgen -G "/usr/lib/*/$1" >/dev/null; }
has_library libEGL.so.1 || missing+=(libegl1)
has_library libGL.so.1 || missing+=(libgl1)
has_library libxkbcommon.so.0 || missing+=(libxkbcommon0)
has_library libdbus-1.so.3 || missing+=(libdbus-1-3)
has_library libfontconfig.so.1 || missing+=(libfontconfig1)
has_library libglib-2.0.so.0 || missing+=(libglib2.0-0)
has_library 'libpython3.*.so.1.0' || missing+=(libpython3-dev)
gcc -E -x c - <<<'#include <stdio.h>' &>/dev/null || missing+=(gcc libc6-dev)  # tests build a library that fails a disk
command -v objdump >/dev/null || missing+=(binutils)
[ ${#missing[@]} -gt 0 ] || exit 0

if [ "$(id -u)" != 0 ] || ! command -v apt-get >/dev/null; then
    say "missing: ${missing[*]}. Without them their tests are skipped, and fail where CI=true"
    say "try:   sudo $0, on Debian or a similar system"
    exit 0
fi
say "installing ${missing[*]}"
export DEBIAN_FRONTEND=noninteractive
install=("$(dirname "$0")/without_services.sh" apt-get install -y -qq --no-install-recommends "${missing[@]}")
if ! { apt-get update -qq && "${install[@]}"; } >/dev/null; then
    say "error: apt could not install ${missing[*]}"
    say "try:   fix what its lines above name, and run $0 again"
    exit 1
fi
