# Helpers for test suites written in shell. Each check prints one line. The first failing check prints its
# output and exits.
# shellcheck shell=bash disable=SC2034

BOOTSTRAP=${1:-${BOOTSTRAP:-127.0.0.1:9092}}
RUN=$(date +%s%N)
WORK=$(mktemp -d)
trap 'rm -rf "$WORK"' EXIT
passed=0

# check NAME FUNCTION ARGS...
check() {
    local name=$1 start
    shift
    start=$(date +%s%3N)
    # Run the function outside a condition, because bash disables errexit inside conditions.
    set +e
    (set -euo pipefail; "$@") >"$WORK/check.log" 2>&1
    local code=$?
    set -e
    if [ "$code" -ne 0 ]; then
        echo "FAIL $name"
        tail -n 40 "$WORK/check.log"
        echo "$passed passed, 1 failed"
        exit 1
    fi
    passed=$((passed + 1))
    echo "ok   $name ($(($(date +%s%3N) - start)) ms)"
}

# same EXPECTED_FILE GOT_FILE
same() {
    cmp "$1" "$2" && return
    echo "expected:"; head -c 1000 "$1"
    echo "got:"; head -c 1000 "$2"
    return 1
}

# contains TEXT FILE
contains() {
    grep -qF -- "$1" "$2" && return
    echo "'$1' not found in:"; head -c 3000 "$2"
    return 1
}

# within SECONDS COMMAND...: retries the command until it succeeds or the timeout expires.
within() {
    local end=$((SECONDS + $1))
    until "${@:2}"; do
        [ $SECONDS -lt $end ] || { echo "timed out after $1 s: ${*:2}"; return 1; }
        sleep 0.2
    done
}

eventually() { within 60 "$@"; }
