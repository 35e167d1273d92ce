# Helpers for the tests that run the code blocks of a documentation page. Background jobs are killed when
# the test exits.
#
#   CORELANE_BIN   broker binary to test (default: build it)
#   PORTS          range of ports that the test may use (default: 20000-29999)
# shellcheck shell=bash
. "$(dirname "${BASH_SOURCE[0]}")/../../../deploy/program.sh"
. "$ROOT/broker/tests/clients/checks.sh"
trap '{ jobs -p | xargs -r kill -KILL || true; wait; } 2>/dev/null; rm -rf "$WORK"' EXIT
cd "$WORK" || exit
mkdir bin
ln -s "$PROGRAM" bin/corelane
PATH=$WORK/bin:$PATH

# block PAGE LANGUAGE [N]: prints the Nth code block in that language (default: the first) of docs/PAGE.
block() {
    awk -v fence='```'"$2" -v wanted="${3:-1}" '/^```/ { on = $0 == fence && ++seen == wanted; next } on; END { exit seen < wanted }' \
        "$ROOT/docs/$1"
}

# Prints a loopback address whose port is unused and has not been returned before.
free_address() {
    local port
    for port in $(shuf -n 100 -i "${PORTS:-20000-29999}"); do
        if ! (exec 3<>"/dev/tcp/127.0.0.1/$port") 2>/dev/null && mkdir "port-$port" 2>/dev/null; then
            echo "127.0.0.1:$port"
            return
        fi
    done
    return 1
}

# within SECONDS COMMAND...: retries the command until it succeeds or the timeout expires.
within() {
    local end=$((SECONDS + $1))
    until "${@:2}"; do
        [ $SECONDS -lt $end ] || { echo "timed out after $1 s: ${*:2}"; return 1; }
        sleep 0.5
    done
}

# Starts a standalone broker and sets BOOTSTRAP to its address.
start_broker() {
    BOOTSTRAP=$(free_address)
    corelane --cores 1 --listen "$BOOTSTRAP" --set cores.pin=false --set admin.listener=none >broker.log 2>&1 &
    eventually corelane status --server "$BOOTSTRAP" >/dev/null 2>&1 || { cat broker.log; return 1; }
}
