#!/usr/bin/env bash
# Wine, conda-forge's Python for Windows, and the locked packages for it, in build/wine. Fast when all are there.
set -euo pipefail
cd "$(dirname "$0")/../../../.."
out=$PWD/build/wine

skip() { echo "wine: $1, so the tests on Windows are skipped" >&2; exit 0; }

[ "$(uname -sm)" = "Linux x86_64" ] || skip "this is not Linux on amd64"
[ -d "$out/python" ] || command -v micromamba >/dev/null || skip "micromamba is missing"
if ! command -v wine >/dev/null; then
    [ "$(id -u)" = 0 ] || skip "Wine is missing (sudo apt-get install wine wine64)"
    apt-get update -qq
    DEBIAN_FRONTEND=noninteractive packaging/without_services.sh apt-get install -y -qq --no-install-recommends wine wine64 >/dev/null
fi
if cat requirements.lock packaging/carried.lock | cmp -s - "$out/locked"; then exit 0; fi

if [ ! -f "$out/python/bcryptprimitives.dll" ]; then
    micromamba search --platform win-64 --override-channels -c conda-forge 'python=3.15' 2>&1 | grep 'cp315' >/dev/null ||
        skip "conda-forge has no Python 3.15 for Windows"
    rm -rf "$out/python"
    micromamba create -q -y -p "$out/python" --platform win-64 --override-channels -c conda-forge python=3.15
    rm -rf "$out/python/lib"  # Wine would take it for Lib
    rm "$out/python/DLLs/_wmi.pyd"  # its queries crash Wine 8, and Python has a fallback
    # Libraries in Rust need ProcessPrng, which Wine 8 lacks.
    printf 'LIBRARY bcryptprimitives.dll\nEXPORTS\nProcessPrng = advapi32.SystemFunction036\n' >"$out/prng.def"
    ld -m i386pep --shared -e 0 "$out/prng.def" -o "$out/python/bcryptprimitives.dll"
fi
# Without the markers, which pip would evaluate for Linux.
{
    grep -hoE '^[a-z][^ ]+' packaging/node.lock packaging/carried.lock
    grep -oE '^(setuptools|pytest|pluggy|iniconfig|paho-mqtt)==[^ ]+' requirements.lock
} >"$out/wanted"
.venv/bin/python -m pip download -q --no-deps --platform win_amd64 --python-version 3.15 -d "$out/wheels" -r "$out/wanted"
cat requirements.lock packaging/carried.lock >"$out/locked"
