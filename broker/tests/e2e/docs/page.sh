# Helpers for the tests that run the code blocks of a documentation page. Background jobs are killed when
# the test exits. testkit/suites/docs.py provides the broker, the libraries and the variables.
# shellcheck shell=bash
. "$(dirname "${BASH_SOURCE[0]}")/../../../../deploy/program.sh"
. "$ROOT/broker/tests/e2e/testkit/checks.sh"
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

# block_matches PAGE N: compares the output of the Nth shell block, whose commands may fail, with the Nth text block.
block_matches() {
    diff <(block "$1" text "$2") <(timeout 120 bash -c "$(block "$1" sh "$2" | sed "s/127\.0\.0\.1/$HOST/")" 2>&1)
}

# check_page PAGE: runs block_matches for every shell block.
check_page() {
    local number
    for number in $(seq "$(grep -c '^```sh' "$ROOT/docs/$1")"); do
        check "block $number of $1 prints what the page shows" block_matches "$1" "$number"
    done
}
