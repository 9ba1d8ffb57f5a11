# Starts a daemon with the dep2p on the PATH, uses it, and runs the arguments as a command beside it.
set -eu
DEP2P_DATA_DIR=$(mktemp -d) && export DEP2P_DATA_DIR
dep2p daemon --listen /ip4/127.0.0.1/tcp/0 --log-level error &
trap 'kill $!; wait; rm -r "$DEP2P_DATA_DIR"' EXIT
dep2p status --wait 120 >/dev/null
dep2p -q queue create jobs >/dev/null
dep2p -q queue put jobs hello >/dev/null
dep2p top queues | grep '^jobs' >/dev/null
dep2p -q dashboard | grep '^http' >/dev/null
dep2p check --ignore no_consumer --ignore disk --ignore loop_blocked >/dev/null
dep2p -q realm new team >/dev/null
"$@"
