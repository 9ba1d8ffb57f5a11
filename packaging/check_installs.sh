#!/usr/bin/env bash
# Installs a release with pip, pipx, uv and Poetry, outside this checkout, and uses each: `make release-check`.
# Needs the package index. The node and the client are tried on each Python of PYTHONS, such as "python3.15 python3.16".
set -euo pipefail
checkout=$(realpath "$(dirname "$0")/..")
dist=$(realpath "${1:-dist}")
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
(cd "$dist" && sha256sum --quiet --check SHA256SUMS)
cd "$work"

# Runs the lines of the how-to that begin with $1, among the files of the release.
as_documented() {
    lines=$(grep "^$1" "$checkout/docs/howto/install.md")
    (cd "$dist" && sh -ec "$lines" >/dev/null)
}
# Fails unless the command in the folder $1 serves the documents.
serves_documents() {
    exec 3< <(exec "$1/dep2p" -q docs)
    server=$!
    read -r url <&3
    python3 -c 'import sys, urllib.request as r; r.build_opener(r.ProxyHandler({})).open(sys.argv[1])' "$url" || url=
    kill "$server"
    test -n "$url"
}
# Uses the node in the folder $1, which $2 has installed, with the client of the Python $3.
use() {
    serves_documents "$1"
    PATH=$work/$1:$PATH sh "$checkout/packaging/use.sh" "${3:-venv/bin/python}" "$checkout/packaging/use_client.py"
    echo "ok: $2"
}

export PIP_DISABLE_PIP_VERSION_CHECK=1
python3 -m venv venv
pythons=$(for python in ${PYTHONS:-python3}; do command -v "$python" || exit; done)
export PATH=$work/venv/bin:$PATH
as_documented 'pip install --no-deps'

for python in $pythons; do
    "$python" -m venv --clear locked
    PIP_ONLY_BINARY=:all: PATH=$work/locked/bin:$PATH as_documented 'pip install --no-deps'  # so nothing is compiled
    use locked/bin "the wheel on $python, with the tested versions and no compiler" locked/bin/python

    "$python" -m venv --clear client
    PIP_ONLY_BINARY=:all: PATH=$work/client/bin:$PATH as_documented 'pip install ./dep2p_client'
    test "$(client/bin/pip freeze | wc -l)" -le 10
    use venv/bin "dep2p-client on $python" client/bin/python
    client/bin/pip install -q --only-binary :all: "$(echo "$dist"/dep2p_client-*.whl)[cli]"
    sh "$checkout/packaging/use.sh" client/bin/dep2p top queues | grep -q '^jobs'
    serves_documents client/bin
done

# From here on each installer gets only the source, takes the newest versions that fit, and has no compiler.
export CC=false CXX=false
repository=git+file://$checkout@$(git -C "$checkout" rev-parse HEAD)
git -C "$checkout" archive --prefix dep2p/ -o "$work/source.zip" HEAD
for source in "$dist"/dep2p-*.whl "$dist"/dep2p-*.tar.gz source.zip "$repository"; do
    python3 -m venv --clear plain
    plain/bin/pip install -q "$source"
    plain/bin/pip check >/dev/null
    use plain/bin "pip, from ${source##*/}"
done

python3 -m venv installers
installers/bin/pip install -q pipx uv poetry
PATH=$PATH:$work/installers/bin
PIPX_HOME=$work/pipx PIPX_BIN_DIR=$work/pipx/bin PIPX_MAN_DIR=$work/pipx/man pipx install -q "$repository"
use pipx/bin "pipx"
UV_TOOL_DIR=$work/uv/tools UV_TOOL_BIN_DIR=$work/uv/bin uv tool install -q "$repository"
use uv/bin "uv tool"
uv init -q --bare --python "$work/venv/bin/python" uv-project
uv add -q --directory uv-project "$repository"
use uv-project/.venv/bin "uv add"
poetry -q new --python '>=3.15,<4' poetry-project
POETRY_VIRTUALENVS_IN_PROJECT=true poetry -q -C poetry-project add "dep2p @ $repository"
use poetry-project/.venv/bin "Poetry"
