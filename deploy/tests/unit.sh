# Runs the broker as the systemd unit would, on a host without systemd. Sourced by `unit`, `kernel` and its guest.
# shellcheck shell=bash disable=SC2034

# With these options, most of 11 MB that were just written have left the tail cache and are in the page cache.
SMALL_CACHES="--set commit.log.bytes=8MiB --set tail.bytes=1MiB --set dirty.bytes=8MiB --set storage.segment.writes=buffered"

# Prints the values of a setting of the unit. Usage: unit_setting NAME
unit_setting() { sed -n "s/^$1=//p" "$ROOT/deploy/systemd/corelane.service"; }

# Prints the system calls of some names and groups, as the host's systemd defines them. Usage: system_calls NAME...
system_calls() {
    local name member
    for name; do
        case $name in
        # The first line repeats the name of the group.
        @*) for member in $(systemd-analyze syscall-filter "$name" | awk 'NR > 1 && $1 != "#" { print $1 }'); do
            system_calls "$member"
        done ;;
        *) echo "$name" ;;
        esac
    done
}

# Prints the system calls that the unit allows. A line of its filter that starts with ~ removes some.
allowed_system_calls() {
    local denied
    # shellcheck disable=SC2046
    denied=$(system_calls $(unit_setting SystemCallFilter | sed -n 's/^~//p'))
    # shellcheck disable=SC2046
    system_calls @default $(unit_setting SystemCallFilter | grep -v '^~') | sort -u | grep -vxF "$denied"
}

# Compiles as-unit.c with the unit's settings. Like systemd, it skips the calls that the host does not know by name.
# Usage: build_launcher OUTPUT
build_launcher() {
    local calls families
    calls=$(allowed_system_calls | sed 's/.*/#ifdef __NR_&\nALLOW(__NR_&),\n#endif/')
    families=$(unit_setting RestrictAddressFamilies | sed 's/[A-Z_0-9]\+/ALLOW(&),/g')
    echo "$calls" >"$1.calls"
    cc -o "$1" "$ROOT/deploy/systemd/as-unit.c" -DCALLS="\"$(realpath "$1.calls")\"" -DFAMILIES="$families" \
        -DERROR="$(unit_setting SystemCallErrorNumber)" -DUMASK="$(unit_setting UMask)" -Dinfinity=RLIM_INFINITY \
        -DNOFILE="$(unit_setting LimitNOFILE)" -DMEMLOCK="$(unit_setting LimitMEMLOCK)"
    rm "$1.calls"
}

# Prints the value of a metric. Usage: metric ADMIN_ADDRESS SERIES
metric() { http_proxy="" wget -q -O - "http://$1/metrics" | awk -v series="$2" '$1 == series { print $2 }'; }

# Consumes partition 0 of the topic `records`, which must hold the lines of FILE. At least half of them must go from the
# page cache to the socket without a copy. The rest is in the tail cache, or the host has evicted it.
# Usage: fetches_are_zero_copy ADDRESS ADMIN_ADDRESS FILE
fetches_are_zero_copy() {
    local zero_copy from_disk
    timeout 180 kcat -b "$1" -C -q -e -t records -p 0 | cmp "$3"
    zero_copy=$(metric "$2" corelane_fetch_zero_copy_bytes_total)
    from_disk=$(metric "$2" 'corelane_fetch_read_bytes_total{source="disk"}')
    echo "of $(wc -c <"$3") bytes, $zero_copy were sent without a copy, and $from_disk were read from the disk"
    [ "$zero_copy" -ge $(($(wc -c <"$3") / 2)) ]
}
