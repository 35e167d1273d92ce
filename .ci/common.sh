# shellcheck shell=bash
# The stage runner and the helpers that .ci/run and .ci/long share. A stage is a function named stage_NAME.
set -euo pipefail
cd "$(dirname "$0")/.."
ROOT=$PWD
export CARGO_TERM_COLOR=never
export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-$ROOT/target}
WORK=$(mktemp -d)
trap 'rm -rf "$WORK"' EXIT

# Installs the Debian packages of the commands that are missing. Each argument is COMMAND:PACKAGE.
install_missing() {
    local entry wanted=() sudo=()
    for entry in "$@"; do
        command -v "${entry%%:*}" >/dev/null || wanted+=("${entry#*:}")
    done
    python3 -c 'import ensurepip, venv' 2>/dev/null || wanted+=(python3-venv)
    [ ${#wanted[@]} -gt 0 ] || return 0
    echo "installing ${wanted[*]}"
    [ "$(id -u)" -eq 0 ] || sudo=(sudo -n)
    "${sudo[@]}" apt-get update -q >/dev/null
    "${sudo[@]}" env DEBIAN_FRONTEND=noninteractive apt-get install -q -y --no-install-recommends "${wanted[@]}" >/dev/null
}

# use_conda_tool NAME VERSION: unless the command NAME is on PATH, installs conda-forge's package and adds it there.
use_conda_tool() {
    local prefix=$CARGO_TARGET_DIR/$1-$2
    ! command -v "$1" >/dev/null || return 0
    [ -x "$prefix/bin/$1" ] || micromamba create --quiet --yes --prefix "$prefix" --channel conda-forge "$1=$2"
    PATH=$PATH:$prefix/bin
}

# require_version MINIMUM COMMAND...: fails unless COMMAND prints a version of at least MINIMUM.
require_version() {
    local minimum=$1 found
    shift
    command -v "$1" >/dev/null || { echo "$1 is not installed"; return 1; }
    found=$("$@" 2>&1 | grep -oE '[0-9]+\.[0-9]+(\.[0-9]+)?' | sed -n 1p)
    echo "$1 $found"
    printf '%s\n' "$minimum" "$found" | sort -CV || { echo "$1 is too old: $minimum is required"; return 1; }
}

install_base_tools() {
    install_missing cc:gcc c++:g++ make:make kcat:kcat mkfs.ext4:e2fsprogs openssl:openssl mvn:maven \
        shellcheck:shellcheck jq:jq mosquitto_pub:mosquitto-clients ip:iproute2
    require_version 1.95 cargo --version
    require_version 1.8 rustfmt --version
    require_version 0.1 cargo-clippy --version
    require_version 9.0 cc -dumpfullversion
    require_version 1.7 kcat -V
    require_version 17.0 javac -version
    require_version 3.6 mvn --version
    require_version 3.0 openssl version
    require_version 1.21 go version
    require_version 18.0 node --version
    require_version 8.0 npm --version
    require_version 3.10 python3 --version
    uname -sr
}

# use_release [CARGO_OPTION...]: builds the release binary, and makes the suites that follow use it.
use_release() {
    cargo build --locked --quiet --release "$@"
    export CORELANE_BIN=$CARGO_TARGET_DIR/release/corelane
}

# e2e SUITE... [-- ARGUMENT...]: runs suites of real clients.
e2e() { broker/tests/e2e/run "$@"; }

# suite TARGET ARGUMENT...: runs a test target, and fails if its filter selects no test. With `--workspace`, the
# features are those of the default test build, so nothing is compiled twice.
suite() {
    cargo test --locked --workspace --profile "${PROFILE:-test}" --test "$1" -- "${@:2}" 2>&1 | tee "$WORK/suite" || return
    grep -qE '^test result: ok\. [1-9]' "$WORK/suite" || { echo "no test of $1 matches: ${*:2}"; return 1; }
}

# without_io_uring COMMAND...: runs a program with io_uring blocked by seccomp, so that it falls back to epoll.
without_io_uring() {
    cargo build --locked --quiet --workspace --profile test --example forbid_io_uring
    "$CARGO_TARGET_DIR/debug/examples/forbid_io_uring" "$@"
}

# with_switching_modes COMMAND...: runs a suite on the test build of the broker, which then switches between buffered
# and direct segment writes, and in and out of the bypass for small batches, at random.
with_switching_modes() (
    unset CORELANE_BIN
    export REACTOR_KNOB_SEGMENT_WRITES_INVERSION_US=7000 REACTOR_KNOB_BANDWIDTH_INVERSION_US=50000
    "$@"
)

is_listening() { (exec 3<>"/dev/tcp/127.0.0.1/$1") 2>/dev/null; }

# await_port PORT PID: waits until PORT accepts connections, and fails if the process exits first.
await_port() {
    until is_listening "$1"; do
        kill -0 "$2" 2>/dev/null || return 1
        sleep 0.25
    done
}

# The process group of each stage that is running.
declare -A RUNNING=()

# start_stage STAGE SECONDS [WRAPPER...]
start_stage() {
    touch "$WORK/log-$1"
    timeout --kill-after 20 "$2" "${@:3}" ".ci/${0##*/}" --one "$1" >"$WORK/log-$1" 2>&1 &
    RUNNING[$1]=$!
}

# run_stages STAGE...: runs every stage, even after a failure, each in its own process group and for at most
# STAGE_SECONDS. Ends with the output of the failed stages, the time of each stage and a summary line.
#
# `early:STAGE` starts a later stage in the background, where it only gets the CPU time that the others leave idle.
# Its output and its result appear at its turn, and its reported time is the remaining wait.
run_stages() {
    if [ "$1" = --one ]; then
        ("stage_$2")
        return
    fi
    local stage started group printer code failed=() times=()
    for stage in "$@"; do
        declare -F "stage_${stage#early:}" >/dev/null || { echo "unknown stage: $stage"; return 2; }
        [[ " $* " == *" ${stage#early:} "* ]] || { echo "$stage needs the stage itself later in the list"; return 2; }
    done
    trap 'kill "${RUNNING[@]}" 2>/dev/null; exit 130' HUP INT TERM
    for stage in "$@"; do
        if [[ $stage == early:* ]]; then
            start_stage "${stage#early:}" $((2 * STAGE_SECONDS)) chrt --idle 0
            continue
        fi
        printf '\n=== %s\n' "$stage"
        [ -n "${RUNNING[$stage]-}" ] || start_stage "$stage" "$STAGE_SECONDS"
        started=$SECONDS group=${RUNNING[$stage]} code=0
        # Unlike a pipe, this ends with the stage even if a leftover process still has the file open.
        tail --bytes +1 --follow --sleep-interval 0.2 --pid "$group" "$WORK/log-$stage" &
        printer=$!
        wait "$group" || code=$?
        kill -KILL -- "-$group" 2>/dev/null || true
        unset "RUNNING[$stage]"
        wait "$printer" || true
        [ "$code" -ne 124 ] || echo "$stage timed out"
        [ "$code" -eq 0 ] || failed+=("$stage")
        times+=("$(printf '%-14s %5d s' "$stage" $((SECONDS - started)))")
        echo "=== $stage exited with code $code after $((SECONDS - started)) s"
    done
    for stage in "${failed[@]}"; do
        printf '\n=== output of failed stage %s\n' "$stage"
        tail -n 15 "$WORK/log-$stage" | cut -c 1-200
        echo ...
        grep -E "panicked at|FAILED|^(FAIL|ERROR): |^[A-Za-z.]*Error|^error|over 60 seconds" "$WORK/log-$stage" |
            cut -c 1-300 | tail -n 20 || true
    done
    printf '%s\n' "" "${times[@]}" "$(printf '%-14s %5d s' total $SECONDS)"
    [ ${#failed[@]} -eq 0 ] || echo "failed: ${failed[*]}"
    echo "$((${#times[@]} - ${#failed[@]})) passed, ${#failed[@]} failed"
    [ ${#failed[@]} -eq 0 ]
}
