#!/usr/bin/env bash
# Shows that a queue with asynchronous replication loses nothing in a rolling restart. The STOMP client is Bash itself.
# See docs/develop/async-durability.md.
# Usage: examples/async-replication.sh [FIRST_PORT], with corelane on the PATH. It uses six consecutive ports.
set -euo pipefail
first=${1:-9092}
export CORELANE_BOOTSTRAP=127.0.0.1:$first,127.0.0.1:$((first + 1)),127.0.0.1:$((first + 2))
work=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null; wait; rm -rf "$work"' EXIT
cd "$work"

start_node() {
    corelane --cores 1 --data "data-$1" --cluster "$CORELANE_BOOTSTRAP" --set admin.listener=none \
        --set "listeners=PLAINTEXT://127.0.0.1:$((first + $1)),STOMP://127.0.0.1:$((first + 3 + $1))" \
        --set commit.log.bytes=8MiB >"node-$1.log" 2>&1 &
    pids[$1]=$!
}
await_health() {
    for _ in {1..120}; do
        [[ $(corelane cluster status 2>/dev/null) == *'health: healthy'* ]] && return
        sleep 0.5
    done
    tail node-*.log
    return 1
}
run() {
    echo "\$ corelane $*" >&2
    corelane "$@"
}

# call FRAME COMMAND: sends a frame, and expects a response with this command.
call() {
    printf '%b\0' "$1" >&3
    read -r -d '' -t 30 frame <&3
    [[ $frame == *"$2"* ]]
}

for node in 0 1 2; do start_node $node; done
await_health
run queue create clicks
run amqp policy set fast '^clicks$' replication=async --apply-to queues
run status | grep replication=async

for node in 0 1 2; do
    echo "Sending 100 messages through node $((node + 1)), and restarting it."
    exec 3<>"/dev/tcp/127.0.0.1/$((first + 3 + node))"
    call 'CONNECT\naccept-version:1.2\n\n' CONNECTED
    for number in {1..100}; do
        call "SEND\ndestination:/amq/queue/clicks\nreceipt:$number\n\nclick" RECEIPT
    done
    exec 3>&-
    kill "${pids[node]}"
    wait "${pids[node]}"
    start_node $node
    await_health
done
run consume clicks --exit | wc -l | grep -x 300
