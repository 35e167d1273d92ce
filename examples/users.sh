#!/usr/bin/env bash
# Gives a user a topic, a queue and a prefix, explains its rights, and then disables it in all protocols.
# See docs/operate/users.md.
# Usage: examples/users.sh [PORT], with corelane on the PATH.
set -euo pipefail
export CORELANE_BOOTSTRAP=127.0.0.1:${1:-9092}
work=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null; wait; rm -rf "$work"' EXIT
cd "$work"

head -c 18 /dev/urandom | base64 >admin.password
corelane --cores 1 --data data --listen "$CORELANE_BOOTSTRAP" --set admin.listener=none \
    --set commit.log.bytes=8388608 --set bootstrap.user.password.file=admin.password >broker.log 2>&1 &
until grep -qs 'is ready' broker.log; do
    kill -0 $! || { cat broker.log; exit 1; }
    sleep 0.2
done

run_as() {
    echo "$1\$ corelane ${*:2}" >&2
    corelane "${@:2}" --sasl-user "$1" --sasl-password-file "$1.password"
}
fail_as() { if run_as "$@"; then exit 1; fi; }

run_as admin topic create orders
run_as admin queue create jobs
run_as admin user create alice >alice.password
run_as admin user grant alice read,write --topic orders
run_as admin user grant alice read --group billing
run_as admin user grant alice read,write --queue jobs
echo "the first order" | run_as alice produce orders
run_as alice consume orders --group billing --from beginning --exit
fail_as alice consume jobs --exit
run_as alice queue describe jobs
run_as admin user grant alice read,write,manage --prefix --topic shop-
run_as alice topic create shop-orders

run_as admin user describe alice
run_as admin user can alice write --queue jobs
run_as admin user revoke alice write --topic orders
echo "another order" | fail_as alice produce orders

fail_as admin user disable Alice
run_as admin user disable alice
fail_as alice topic list
fail_as admin user disable admin
run_as admin user list
grep audit broker.log
