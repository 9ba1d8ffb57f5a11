#!/bin/sh
# Installs the peers of the interop tests beside this script: NSQ clients, go-libp2p, and js-libp2p exactly as locked.
set -eu
cd "$(dirname "$0")"
./nsq/install.sh
./go/install.sh
./go/install-kubo.sh
if ! command -v npm >/dev/null 2>&1; then
    echo "interop peer: npm is not here, so the tests against js-libp2p will be skipped (they need Node.js 26)" >&2
    exit 0
fi
if [ -e node_modules/.locked ] && cmp -s package-lock.json node_modules/.locked; then
    exit 0
fi
npm ci --ignore-scripts --loglevel=error
cp package-lock.json node_modules/.locked
