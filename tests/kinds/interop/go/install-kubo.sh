#!/bin/sh
# Installs kubo from conda-forge beside this script: the go-libp2p node with AutoNAT v2 and DCUtR, which p2pd lacks.
set -eu
cd "$(dirname "$0")"
version=0.40.1
if [ -x kubo ] && [ "$(./kubo version --number)" = $version ]; then
    exit 0
fi
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
if ! command -v micromamba >/dev/null || ! micromamba create -q -y -p "$folder/env" -c conda-forge kubo=$version; then
    echo "interop peer: micromamba is missing or cannot install kubo $version, so the tests against kubo will be skipped" >&2
    exit 0
fi
cp "$folder/env/bin/ipfs" kubo
