#!/usr/bin/env bash
# Home Assistant from PyPI, on conda-forge's Python, in build/home-assistant. Fast when it is there.
set -euo pipefail
cd "$(dirname "$0")"
out=$(cd ../../../.. && pwd)/build/home-assistant

if cmp -s requirements.txt "$out/locked"; then exit 0; fi
if ! command -v micromamba >/dev/null; then
    echo "home-assistant: micromamba is missing, so its test is skipped" >&2
    exit 0
fi
rm -rf "$out"
micromamba create -q -y -p "$out" --override-channels -c conda-forge "python>=3.13.2,<3.14" pip
"$out/bin/python" -m pip install -q --no-deps --no-compile -r requirements.txt
cp requirements.txt "$out/locked"
