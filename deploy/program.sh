# Sourced by the scripts that pack or test the program. PROGRAM is $CORELANE_BIN, or else the release, which is built.
# shellcheck shell=bash disable=SC2034
ROOT=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
TARGET=$(realpath -m "${CARGO_TARGET_DIR:-$ROOT/target}")
[ -n "${CORELANE_BIN:-}" ] || cargo build --locked --release --manifest-path "$ROOT/Cargo.toml"
PROGRAM=$(realpath -e "${CORELANE_BIN:-$TARGET/release/corelane}")
# A broker would take it for a setting.
unset CORELANE_BIN

need() { # command...
    local command
    for command; do
        command -v "$command" >/dev/null || { echo "$0 needs $command: see deploy/README.md" >&2; exit 1; }
    done
}
