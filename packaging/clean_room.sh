#!/usr/bin/env bash
# Installs the Debian package and the container image of a release in a fresh Debian, and uses each: `make release-check`.
# Needs root, debootstrap, buildah, a Debian mirror (MIRROR). Takes some minutes.
set -euo pipefail
if [ "$(id -u)" != 0 ] || ! hash debootstrap buildah; then
    echo "error: this needs root and two programs: apt install debootstrap buildah" >&2
    exit 1
fi
checkout=$(realpath "$(dirname "$0")/..")
dist=$(realpath "${1:-dist}")
work=$(mktemp -d)
trap 'rm -rf --one-file-system "$work"' EXIT
cd "$work"

cp "$checkout/packaging/use.sh" .

# Forky is the first Debian that has Python 3.15.
debootstrap --variant=minbase --include=python3.15,ca-certificates forky root "${MIRROR:-http://deb.debian.org/debian}" >/dev/null

# The fresh Debian stands in for the base image, so that neither a registry nor an engine is needed.
export BUILDAH_ISOLATION=chroot
buildah() { command buildah --root "$work/images" --runroot "$work/run" --storage-driver vfs "$@"; }
base=$(buildah from scratch)
buildah add -q "$base" root /
buildah config --env PATH=/usr/local/bin:/usr/sbin:/usr/bin "$base"
buildah run "$base" sh -c 'apt-get install -y -qq --no-install-recommends python3.15-venv && python3.15 -m venv /usr/local' >/dev/null
buildah commit -q --rm "$base" base >/dev/null
buildah build -q --format docker --pull-never --from base -f "$checkout/packaging/container/Containerfile" -t dep2p "$dist" >/dev/null
buildah run "$(buildah from --pull-never dep2p)" sh -c "test \$(id -u) = 4001 && test -w /data || exit 1; $(cat use.sh)"
echo "ok: the container image"

cp use.sh root/
cp "$dist"/*_"$(dpkg --print-architecture)".deb root/dep2p.deb
unshare --mount --pid --fork --mount-proc=root/proc chroot root env PATH=/usr/sbin:/usr/bin sh -euc '
    DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends /dep2p.deb systemd >/dev/null
    systemd-analyze verify --man=no dep2p.service
    systemctl --quiet enable dep2p
    dpkg --install /dep2p.deb >/dev/null  # as an upgrade does
    sh /use.sh
    mkdir /var/lib/dep2p
    dpkg --remove dep2p
    test ! -e /opt/dep2p
    test ! -L /etc/systemd/system/multi-user.target.wants/dep2p.service
    test -d /var/lib/dep2p
    dpkg --purge dep2p
    test ! -e /var/lib/dep2p'
echo "ok: the Debian package"
