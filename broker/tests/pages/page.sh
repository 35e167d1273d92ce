# Sourced by the tests that run the blocks of a page of docs/. Whatever they start as a job ends with them.
# CORELANE_BIN is the program, else the release is built; PORTS (20000-29999) may be used.
# shellcheck shell=bash
. "$(dirname "${BASH_SOURCE[0]}")/../../../deploy/program.sh"
. "$ROOT/broker/tests/clients/checks.sh"
trap '{ jobs -p | xargs -r kill -KILL || true; wait; } 2>/dev/null; rm -rf "$WORK"' EXIT
cd "$WORK" || exit
mkdir bin
ln -s "$PROGRAM" bin/corelane
PATH=$WORK/bin:$PATH

block() { # page, language, which of that language
    awk -v fence='```'"$2" -v wanted="${3:-1}" '/^```/ { on = $0 == fence && ++seen == wanted; next } on; END { exit seen < wanted }' \
        "$ROOT/docs/$1"
}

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

within() { # seconds, command...
    local end=$((SECONDS + $1))
    until "${@:2}"; do
        [ $SECONDS -lt $end ] || { echo "not in time: ${*:2}"; return 1; }
        sleep 0.5
    done
}

# At $BOOTSTRAP.
start_broker() {
    BOOTSTRAP=$(free_address)
    corelane --cores 1 --listen "$BOOTSTRAP" --set cores.pin=false --set admin.listener=none >broker.log 2>&1 &
    eventually corelane status --server "$BOOTSTRAP" >/dev/null 2>&1 || { cat broker.log; return 1; }
}
