#!/usr/bin/env bash
# Tunes a Linux host for Corelane: CPU governor, IRQ affinity, sysctls, disk queues and resource limits.
#
#   deploy/tune.sh            print the recommended changes without making them
#   deploy/tune.sh --apply    apply the changes until the next boot (requires root)
#   deploy/tune.sh --persist  apply them now, and install the corelane-tune service to apply them at every boot
#   deploy/tune.sh --forget   remove that service; settings last until reboot, and limits.d/corelane.conf is kept
#   deploy/tune.sh --check    change nothing, and exit with code 1 if any setting differs
#
# --user NAME      user whose resource limits are raised [default: corelane]
# --irq-cpus LIST  CPUs that handle network interrupts, such as 0-1 [default: the CPUs without a shard]
# --cores N        number of shards, if they run on CPUs 0 to N-1 [default: all CPUs]
#
set -euo pipefail

APPLY=no CHECK=no PERSIST=no FORGET=no USER_NAME=corelane IRQ_CPUS='' CORES=$(nproc)
# Arguments for the service that --persist installs.
OPTIONS=--apply
CHANGES=0
SYS=${TUNE_ROOT:-}/sys
PROC=${TUNE_ROOT:-}/proc
ETC=${TUNE_ROOT:-}/etc
INSTALLED_SCRIPT=/usr/local/sbin/corelane-tune
SERVICE=corelane-tune.service

usage() { sed -n '2,14s/^# \{0,1\}//p' "$0"; }

# Prints the value of a command-line option. Usage: option_value OPTION [VALUE...]
option_value() {
    [ $# -ge 2 ] || { echo "tune.sh: $1 requires a value" >&2; exit 2; }
    printf '%s' "$2"
}

while [ $# -gt 0 ]; do
    case $1 in
    --apply) APPLY=yes ;;
    --persist) APPLY=yes PERSIST=yes ;;
    --forget) FORGET=yes ;;
    --check) CHECK=yes ;;
    --user) USER_NAME=$(option_value "$@"); OPTIONS+=" --user $USER_NAME"; shift ;;
    --irq-cpus) IRQ_CPUS=$(option_value "$@"); OPTIONS+=" --irq-cpus $IRQ_CPUS"; shift ;;
    --cores)
        CORES=$(option_value "$@"); OPTIONS+=" --cores $CORES"; shift
        [[ $CORES =~ ^[1-9][0-9]*$ ]] || { echo "tune.sh: --cores must be a positive integer, got $CORES" >&2; exit 2; } ;;
    --help | -h) usage; exit 0 ;;
    *) echo "tune.sh: unknown option $1" >&2; usage >&2; exit 2 ;;
    esac
    shift
done
if [ $APPLY$FORGET != nono ] && [ -z "${TUNE_ROOT:-}" ] && [ "$(id -u)" -ne 0 ]; then
    echo "tune.sh: changing settings requires root; run: sudo $0 ..." >&2
    exit 2
fi

report() { printf '%-9s %s\n' "$1" "$2"; }

# Reports whether a kernel setting has the recommended value, and writes the value if --apply was given.
# Usage: ensure FILE VALUE REASON
ensure() {
    local file=$1 value=$2 reason=$3 current
    [ -e "$file" ] || return 0
    current=$(tr -s '[:space:]' ' ' <"$file" | sed 's/ $//')
    # Files that list several choices show the active one in brackets.
    [[ $current =~ \[([^]]*)\] ]] && current=${BASH_REMATCH[1]}
    if [ "$current" = "$value" ]; then
        report ok "$file is $value"
        return
    fi
    CHANGES=$((CHANGES + 1))
    report "$([ $APPLY = yes ] && echo set || echo "would set")" "$file: $current -> $value ($reason)"
    [ $APPLY = yes ] || return 0
    printf '%s\n' "$value" >"$file" || report FAILED "could not write $value to $file"
}

# Like `ensure`, but also accepts a larger value.
ensure_at_least() {
    local current
    [ -e "$1" ] || return 0
    current=$(cat "$1")
    if [ "$current" -ge "$2" ]; then report ok "$1 is $current"; else ensure "$@"; fi
}

# Like `ensure`, but also accepts a smaller value.
ensure_at_most() {
    local current
    current=$(cat "$1")
    if [ "$current" -le "$2" ]; then report ok "$1 is $current"; else ensure "$@"; fi
}

tune_governor() {
    local file found=no
    for file in "$SYS"/devices/system/cpu/cpu[0-9]*/cpufreq/scaling_governor; do
        [ -e "$file" ] || continue
        found=yes
        ensure "$file" performance "frequency scaling adds latency after disk waits"
    done
    [ $found = yes ] || report skip "CPU frequency scaling is not available, which is normal in a virtual machine"
}

# Prints the list of CPUs without a shard, or nothing if every CPU has one.
spare_cpus() {
    local last
    last=$(($(nproc) - 1))
    [ "$CORES" -le "$last" ] || return 0
    if [ "$CORES" -eq "$last" ]; then echo "$last"; else echo "$CORES-$last"; fi
}

# Moves network interrupts to CPUs without a shard, so that they do not preempt an event loop. If every CPU
# has a shard, spreading the interrupts is left to irqbalance.
tune_interrupts() {
    local cpus=${IRQ_CPUS:-$(spare_cpus)} device irq found=no
    if [ -z "$cpus" ]; then
        report skip "every CPU has a shard, so IRQ affinity is left to irqbalance (override with --irq-cpus or --cores)"
        return
    fi
    for device in "$SYS"/class/net/*/device/msi_irqs; do
        [ -d "$device" ] || continue
        for irq in "$device"/*; do
            irq=$PROC/irq/$(basename "$irq")/smp_affinity_list
            [ -e "$irq" ] || continue
            found=yes
            ensure "$irq" "$cpus" "keeps network interrupts off shard CPUs"
        done
    done
    [ $found = yes ] || report skip "no network device with MSI interrupts was found"
    if [ $found = yes ] && pgrep -x irqbalance >/dev/null 2>&1; then
        report note "irqbalance is running and will override the IRQ affinity; stop it or set IRQBALANCE_BANNED_CPULIST"
    fi
}

tune_kernel() {
    ensure_at_least "$PROC/sys/fs/nr_open" 1000000 "each connection needs a file descriptor"
    ensure_at_least "$PROC/sys/net/core/somaxconn" 4096 "lets the accept queue absorb connection bursts"
    ensure_at_least "$PROC/sys/net/ipv4/tcp_max_syn_backlog" 4096 "avoids dropping SYNs when many clients connect at once"
    ensure "$PROC/sys/kernel/io_uring_disabled" 0 "without io_uring, the broker falls back to epoll"
    ensure "$PROC/sys/vm/swappiness" 1 "a page fault on swapped memory stalls a whole shard"
    ensure "$SYS/kernel/mm/transparent_hugepage/enabled" madvise "allocating unrequested huge pages stalls a shard"
}

tune_disks() {
    local queue
    for queue in "$SYS"/block/nvme*/queue; do
        [ -d "$queue" ] || continue
        ensure "$queue/scheduler" none "NVMe devices need no I/O scheduler"
    done
    for queue in "$SYS"/block/*/queue; do
        case $queue in
        */ram* | */zram*) continue ;;
        # Skip unused loop devices.
        */loop*) [ -e "${queue%/queue}/loop/backing_file" ] || continue ;;
        esac
        [ -e "$queue/read_ahead_kb" ] || continue
        ensure_at_most "$queue/read_ahead_kb" 512 "large read-ahead for lagging consumers delays commits"
    done
}

tune_limits() {
    local file=$ETC/security/limits.d/corelane.conf text
    text="# Written by Corelane's deploy/tune.sh. Applies to PAM sessions; the systemd unit sets its own limits.
$USER_NAME soft nofile 1000000
$USER_NAME hard nofile 1000000
$USER_NAME soft memlock unlimited
$USER_NAME hard memlock unlimited"
    if [ -e "$file" ] && [ "$(cat "$file")" = "$text" ]; then
        report ok "$file"
        return
    fi
    CHANGES=$((CHANGES + 1))
    report "$([ $APPLY = yes ] && echo set || echo "would set")" "$file: nofile 1000000, memlock unlimited for $USER_NAME (for a broker started outside systemd)"
    [ $APPLY = yes ] || return 0
    mkdir -p "$(dirname "$file")"
    printf '%s\n' "$text" >"$file"
}

# Installs a systemd service that runs a copy of this script at every boot with the current options.
persist() {
    local copy=${TUNE_ROOT:-}$INSTALLED_SCRIPT unit=$ETC/systemd/system/$SERVICE wants=$ETC/systemd/system/multi-user.target.wants
    report install "$unit: runs $INSTALLED_SCRIPT $OPTIONS at each boot (--forget removes it)"
    mkdir -p "$(dirname "$copy")" "$wants"
    [ "$0" -ef "$copy" ] || install -m 755 "$0" "$copy"
    printf '%s\n' "# Written by Corelane's deploy/tune.sh --persist." \
        '[Unit]' 'Description=Host tuning for Corelane' 'After=network.target systemd-sysctl.service' 'Before=corelane.service' '' \
        '[Service]' 'Type=oneshot' 'RemainAfterExit=yes' "ExecStart=$INSTALLED_SCRIPT $OPTIONS" '' \
        '[Install]' 'WantedBy=multi-user.target' >"$unit"
    ln -sf "../$SERVICE" "$wants/$SERVICE"
}

if [ $FORGET = yes ]; then
    rm -f "${TUNE_ROOT:-}$INSTALLED_SCRIPT" "$ETC/systemd/system/$SERVICE" "$ETC/systemd/system/multi-user.target.wants/$SERVICE"
    report "done" "removed $SERVICE; its settings last until the next boot, and limits.d/corelane.conf is kept"
    exit 0
fi
tune_governor
tune_interrupts
tune_kernel
tune_disks
tune_limits
[ $PERSIST = no ] || persist
if [ $PERSIST = yes ]; then
    report "done" "changed $CHANGES setting(s); they will be reapplied at every boot"
elif [ $CHANGES -eq 0 ]; then
    report "done" "nothing to change"
elif [ $APPLY = yes ]; then
    report "done" "changed $CHANGES setting(s); those in /proc and /sys last until the next boot (--persist reapplies them)"
else
    report "done" "$CHANGES setting(s) to change; use --apply (until the next boot) or --persist (at every boot)"
    [ $CHECK = no ] || exit 1
fi
