#!/usr/bin/env bash
# Gives two tenants a namespace each, and shows that one can neither read the other's records nor exceed its quota.
# See docs/operate/namespaces.md.
# Usage: examples/namespaces.sh [PORT], with corelane on the PATH.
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

for tenant in acme globex; do
    run_as admin namespace create $tenant --partitions 4 --storage 1GiB --produce 10MiB/s
    run_as admin user create $tenant >$tenant.password
    run_as admin user grant $tenant --namespace $tenant --role admin
    echo "an order of $tenant" | run_as $tenant produce $tenant.orders
done
run_as acme consume acme.orders --from beginning --exit
fail_as acme consume globex.orders --from beginning --exit
fail_as acme topic create acme.events --partitions 4
run_as admin namespace list
