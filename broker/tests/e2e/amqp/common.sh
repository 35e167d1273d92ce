# shellcheck shell=bash
# Sourced by the `run` file of each suite. Changes to the suite's directory, and sets these variables:
#
#   CACHE  a directory for the suite's packages, which is kept between runs
#   WORK   a directory that is deleted on exit
#   AMQP_USER, AMQP_PASSWORD, AMQP_HOST, AMQP_PORT  the parts of AMQP_URL
set -euo pipefail
cd "$(dirname "$0")"
CACHE=${CARGO_TARGET_DIR:-$(cd ../../../.. && pwd)/target}/amqp-suites/${PWD##*/}
WORK=$(mktemp -d)
trap 'rm -rf "$WORK"' EXIT
mkdir -p "$CACHE"
export PYTHONDONTWRITEBYTECODE=1 PIP_DISABLE_PIP_VERSION_CHECK=1

if [ -n "${AMQP_URL:-}" ]; then
    [[ $AMQP_URL =~ ^amqps?://([^:]+):([^@]*)@([^:/]+):([0-9]+)$ ]] ||
        { echo "invalid AMQP_URL: expected amqp://USER:PASSWORD@HOST:PORT" >&2; exit 2; }
    export AMQP_USER=${BASH_REMATCH[1]} AMQP_PASSWORD=${BASH_REMATCH[2]}
    export AMQP_HOST=${BASH_REMATCH[3]} AMQP_PORT=${BASH_REMATCH[4]}
fi

# Ends the suite, which the runner then counts as skipped.
skip() { # reason
    echo "skipped: $1"
    exit 77
}

# Installs requirements.txt in a virtual environment, and puts that first in PATH.
use_python() {
    [ -x "$CACHE/venv/bin/pip" ] || python3 -m venv "$CACHE/venv"
    if ! cmp -s requirements.txt "$CACHE/venv/requirements.txt"; then
        "$CACHE/venv/bin/pip" install --quiet --requirement requirements.txt
        cp requirements.txt "$CACHE/venv/"
    fi
    PATH=$CACHE/venv/bin:$PATH
}
