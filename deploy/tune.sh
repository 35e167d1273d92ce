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
# --irq-cpus LIST  CPUs that handle network and NVMe interrupts, such as 0-1 [default: the cores without a shard]
# --config FILE    the broker's configuration [default: /etc/corelane/server.properties, if it exists]
# --corelane FILE  the broker's binary [default: corelane on PATH]
#
# The CPUs of the shards are those of the running brokers. If none is running, or with --config, they are those that
# `corelane serve --check` reports.
#
set -euo pipefail

APPLY=no CHECK=no PERSIST=no FORGET=no USER_NAME=corelane IRQ_CPUS='' CONFIG='' CORELANE=corelane
# Arguments for the service that --persist installs.
OPTIONS=--apply
CHANGES=0
SYS=${TUNE_ROOT:-}/sys
PROC=${TUNE_ROOT:-}/proc
ETC=${TUNE_ROOT:-}/etc
INSTALLED_SCRIPT=/usr/local/sbin/corelane-tune
SERVICE=corelane-tune.service

usage() { sed -n '2,17s/^# \{0,1\}//p' "$0"; }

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
    --config) CONFIG=$(option_value "$@"); CONFIG=$(realpath -e "$CONFIG"); OPTIONS+=" --config $CONFIG"; shift ;;
    --corelane) CORELANE=$(option_value "$@"); CORELANE=$(realpath -es "$CORELANE"); OPTIONS+=" --corelane $CORELANE"; shift ;;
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

# Prints the CPUs to which the shards of running brokers are pinned, or "unpinned", or nothing if none is running.
running_shard_cpus() {
    local comm cpus list=''
    while read -r comm; do
        cpus=$(sed -n 's/^Cpus_allowed_list:\s*//p' "${comm%comm}status" 2>/dev/null) || continue
        [[ $cpus =~ ^[0-9]+$ ]] || { echo unpinned; return; }
        list+=,$cpus
    done < <(printf '%s\0' "$PROC"/[0-9]*/task/*/comm | xargs -0 grep -lsxE 'shard-[0-9]+')
    echo "${list#,}"
}

# Prints the CPUs to which the broker would pin its shards, or "unpinned", or nothing if it cannot be asked.
configured_shard_cpus() {
    local config=$CONFIG output
    [ -n "$config" ] || [ ! -e "$ETC/corelane/server.properties" ] || config=$ETC/corelane/server.properties
    command -v "$CORELANE" >/dev/null || return 0
    output=$("$CORELANE" serve --check ${config:+--config "$config"} 2>&1) || { echo "$output" >&2; return 0; }
    sed -nE 's/^shards: [0-9]+, on CPUs ([0-9,-]+).*/\1/p; s/^shards: [0-9]+, not pinned.*/unpinned/p' <<<"$output"
}

# Prints the online CPUs that are not in a list, in the kernel's notation. Usage: other_cpus LIST
other_cpus() {
    local range cpu list='' is_other=()
    for range in $(tr , ' ' <"$SYS/devices/system/cpu/online"); do
        for ((cpu = ${range%-*}; cpu <= ${range#*-}; cpu++)); do is_other[cpu]=1; done
    done
    for range in ${1//,/ }; do
        for ((cpu = ${range%-*}; cpu <= ${range#*-}; cpu++)); do unset 'is_other[cpu]'; done
    done
    for cpu in "${!is_other[@]}"; do
        if [ "$cpu" -eq 0 ] || [ -z "${is_other[cpu - 1]-}" ]; then
            list+=,$cpu
        elif [ -z "${is_other[cpu + 1]-}" ]; then
            list+=-$cpu
        fi
    done
    echo "${list#,}"
}

# Prints the CPUs of the physical cores without a shard, or else the other CPUs. Usage: spare_cpus SHARD_CPUS
spare_cpus() {
    local range cpu file busy=$1 spare
    for range in ${1//,/ }; do
        for ((cpu = ${range%-*}; cpu <= ${range#*-}; cpu++)); do
            file=$SYS/devices/system/cpu/cpu$cpu/topology/thread_siblings_list
            [ ! -e "$file" ] || busy+=,$(<"$file")
        done
    done
    spare=$(other_cpus "$busy")
    echo "${spare:-$(other_cpus "$1")}"
}

# Sets IRQ_CPUS to the spare CPUs, or reports why there are none.
find_spare_cpus() {
    local shards='' configured
    [ -n "$CONFIG" ] || shards=$(running_shard_cpus)
    shards=${shards:-$(configured_shard_cpus)}
    case $shards in
    '') report skip "IRQ affinity: no broker is running, and \`$CORELANE serve --check\` failed (see --corelane and --config)"; return ;;
    unpinned) report skip "the shards are not pinned, so IRQ affinity is left to irqbalance (override with --irq-cpus)"; return ;;
    esac
    IRQ_CPUS=$(spare_cpus "$shards")
    [ -n "$IRQ_CPUS" ] || { report skip "every CPU has a shard, so IRQ affinity is left to irqbalance (override with --irq-cpus)"; return; }
    [ $PERSIST = yes ] || return 0
    # The service runs before the broker, so it cannot see CPUs that were chosen by a command line or a container.
    configured=$(configured_shard_cpus)
    [[ $configured =~ ^[0-9] ]] && [ "$(spare_cpus "$configured")" = "$IRQ_CPUS" ] || OPTIONS+=" --irq-cpus $IRQ_CPUS"
}

# Prints the affinity files of the MSI interrupts in some msi_irqs directories. Usage: affinity_files DIRECTORY...
affinity_files() {
    local directory irq
    for directory; do
        for irq in "$directory"/*; do
            irq=$PROC/irq/${irq##*/}/smp_affinity_list
            [ ! -e "$irq" ] || echo "$irq"
        done
    done | sort -u
}

# The kernel usually manages the interrupts of NVMe queues itself, and delivers a completion near the CPU that
# submitted the request. Older kernels reveal that only by rejecting a write, so --check ignores these interrupts.
tune_nvme_interrupts() {
    local file pending=0 rejected=0
    while read -r file; do
        if [ "$(cat "$file")" = "$IRQ_CPUS" ]; then
            report ok "$file is $IRQ_CPUS"
        elif [[ $(stat -c %A "$file") != ?rw* ]]; then
            rejected=$((rejected + 1))
        elif [ $APPLY = no ]; then
            pending=$((pending + 1))
        elif { echo "$IRQ_CPUS" >"$file"; } 2>/dev/null; then
            CHANGES=$((CHANGES + 1))
            report set "$file: $IRQ_CPUS (keeps NVMe interrupts off shard CPUs)"
        else
            rejected=$((rejected + 1))
        fi
    done < <(affinity_files "$SYS"/class/nvme/*/device/msi_irqs)
    [ $pending -eq 0 ] || report "would try" "to move $pending NVMe interrupt(s) to CPUs $IRQ_CPUS, if the kernel allows it"
    [ $rejected -eq 0 ] || report skip "the kernel manages $rejected NVMe interrupt(s) itself"
}

# Moves interrupts to CPUs without a shard, so that they do not preempt an event loop.
tune_interrupts() {
    local file found=no
    [ -n "$IRQ_CPUS" ] || find_spare_cpus
    [ -n "$IRQ_CPUS" ] || return 0
    # The interrupts of a virtio device belong to its parent, the PCI device.
    while read -r file; do
        found=yes
        ensure "$file" "$IRQ_CPUS" "keeps network interrupts off shard CPUs"
    done < <(affinity_files "$SYS"/class/net/*/device/msi_irqs "$SYS"/bus/virtio/drivers/virtio_net/virtio*/../msi_irqs)
    [ $found = yes ] || report skip "no network device with MSI interrupts was found"
    tune_nvme_interrupts
    if pgrep -x irqbalance >/dev/null 2>&1; then
        report note "irqbalance is running and will override the IRQ affinity; stop it or set IRQBALANCE_BANNED_CPULIST=$(other_cpus "$IRQ_CPUS")"
    fi
}

# A shard uses up to 16 pipes of 256 KiB. The default limit is enough for 16 shards, and 0 is no limit.
tune_pipes() {
    local file=$PROC/sys/fs/pipe-user-pages-soft
    ensure_at_least "$PROC/sys/fs/pipe-max-size" 262144 "records are spliced through pipes of 256 KiB"
    [ ! -e "$file" ] || [ "$(cat "$file")" -eq 0 ] ||
        ensure_at_least "$file" 262144 "beyond this limit, the pipes that send records shrink to two pages"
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
tune_pipes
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
