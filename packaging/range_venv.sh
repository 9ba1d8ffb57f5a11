#!/usr/bin/env bash
# Makes build/dependencies/END: an environment with the lowest or the newest versions that pyproject.toml allows.
# It has all extras but spark and pytest, and the tools that packaging/smoke.sh needs.
set -euo pipefail
cd "$(dirname "$0")/.."
case ${1-} in
    lowest) resolution=lowest-direct ;;
    newest) resolution=highest ;;
    *) echo "usage: $0 lowest|newest" >&2; exit 2 ;;
esac
venv=build/dependencies/$1

.venv/bin/python -m pip install -q uv
rm -rf "$venv"
.venv/bin/uv venv -q --python .venv/bin/python "$venv"
.venv/bin/uv pip compile -q pyproject.toml --python "$venv" --resolution "$resolution" --no-header --no-annotate \
    --extra analysis --extra postgres --extra mysql --extra redis --extra otel >"$venv/versions.txt"
.venv/bin/uv pip install -q --python "$venv" -r "$venv/versions.txt" -e . \
    pytest pytest-trio pytest-timeout pytest-xdist hypothesis opentelemetry-sdk pydantic httpx requests trio-websocket
.venv/bin/uv pip install -q --python "$venv" --no-deps -r packaging/carried.lock  # tests import it themselves
echo "the $1 versions: $(tr '\n' ' ' <"$venv/versions.txt")"
