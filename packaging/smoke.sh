#!/usr/bin/env bash
# A smoke test of dep2p in the environment VENV: the demo, then a few tests for each dependency.
set -euo pipefail
cd "$(dirname "$0")/.."
python=${1:?usage: $0 VENV}/bin/python

"$python" packaging/demo.py | tail -n 1
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
# pyarrow, numpy, pandas; then segno
"$python" -m dep2p.cli.main simulate --nodes 30 --messages 5 --trace "$folder/trace" >/dev/null
"$python" -m dep2p.cli.main trace analyze "$folder/trace" --out "$folder/report" >/dev/null
"$python" -c 'from dep2p.cli.commands.realm.qr_code import qr_code; assert qr_code("dep2p", 80)'
tests=(
    tests/host/transports/quic                                                 # aioquic, libp2p
    tests/host/transports/test_transports.py                                   # also wsproto, noiseprotocol, protobuf
    tests/host/discovery/test_discovery.py                                     # zeroconf, multiaddr, ifaddr
    tests/protocols/wire                                                       # cbor2, zstandard
    tests/protocols/messaging/test_file_blocks.py                              # pyfastcdc
    tests/protocols/nsq/test_stream_compression.py                             # cramjam
    tests/node/queues/operations/test_schedules.py                                  # cronsim, tzdata
    tests/cli/test_real_monitor.py::test_top_without_a_terminal_prints_one_view  # textual, rich
    tests/cli/test_errors_and_exit_codes.py                                    # typer
    tests/daemon/api/test_routes.py                                            # h11, prometheus-client
    tests/storage/test_store_contract.py                                       # psycopg, pymysql, redis
    tests/base/encoding/test_round_trips.py                                    # msgspec, pydantic
    tests/test_otel.py                                                         # opentelemetry-api
    tests/client/test_handler_tasks.py                                         # private attributes of anyio
)
# A library at one end of its range may warn of its own deprecations.
"$python" -m pytest -q -W ignore::DeprecationWarning "${tests[@]}"
