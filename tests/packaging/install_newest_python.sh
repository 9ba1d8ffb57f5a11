#!/usr/bin/env bash
# The newest supported Python, from conda-forge, in build/newest-python. Fast when it is there.
set -euo pipefail
cd "$(dirname "$0")/../.."
version=3.15
out=$PWD/build/newest-python

if [ -x "$out/bin/python$version" ]; then exit 0; fi
if ! command -v micromamba >/dev/null; then
    echo "newest-python: micromamba is missing, so its test is skipped" >&2
    exit 0
fi
rm -rf "$out"
micromamba create -q -y -p "$out" --override-channels -c conda-forge "python=$version"
