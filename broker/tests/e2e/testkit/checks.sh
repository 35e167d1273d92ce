# Helpers for test suites written in shell. Each check prints one line. The first failing check prints its
# output and exits.
# shellcheck shell=bash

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

# Retries a command until it succeeds, for up to 20 seconds.
eventually() {
    local _
    for _ in $(seq 100); do
        "$@" && return
        sleep 0.2
    done
    echo "timed out waiting for: $*"
    return 1
}
