# Sandbox and helpers for the deployment tests, which source this file. Requires root.
#
# Sourcing it re-executes the test in new PID, mount, network and cgroup namespaces, so that everything the
# test creates disappears when it exits. With WITH_DEBIAN=1 it also builds $DEBIAN, a cached tar archive of
# a minimal Debian root file system. DEBIAN_PACKAGES replaces the packages that it adds to the base system.
# shellcheck shell=bash
. "$(dirname "${BASH_SOURCE[0]}")/../program.sh"
DEBIAN_PACKAGES=${DEBIAN_PACKAGES:-systemd,passwd,rpm,ca-certificates,gcc,libc6-dev,make}
DEBIAN=$TARGET/deploy/bookworm-$(cksum <<<"$DEBIAN_PACKAGES" | cut -d ' ' -f 1).tar

# Prints one line per cgroup hierarchy: its type, mount point, mount options and this process's cgroup.
list_cgroup_hierarchies() {
    local type point options name
    findmnt -rn -t cgroup,cgroup2 -o FSTYPE,TARGET,FS-OPTIONS | while read -r type point options; do
        [ "$type" = cgroup2 ] && name= || name="[^:]*\b${point##*/}"
        echo "$type $point $options $point$(sed -n "s/^[0-9]*:$name://p" /proc/self/cgroup)"
    done
}

enter_sandbox() {
    local group
    for group in "${groups[@]}"; do
        mkdir "$group"
        [ ! -e "$group/cpuset.mems" ] || cp "$group"/../cpuset.{cpus,mems} "$group"
        echo $BASHPID >"$group/cgroup.procs"
    done
    CORELANE_BIN=$PROGRAM exec unshare --mount --net --uts --ipc --cgroup --pid --kill-child --mount-proc "$0" "$@"
}

remove_sandbox() {
    local _
    kill -KILL "$(jobs -p)" 2>/dev/null || true
    for _ in $(seq 100); do
        [ -n "$(find "${groups[@]}" -name cgroup.procs -exec cat {} +)" ] || break
        sleep 0.1
    done
    rm -rf "$SANDBOX"
    find "${groups[@]}" -depth -type d -delete
}

if [ $$ != 1 ] || [ -z "${SANDBOX:-}" ]; then
    [ "$(id -u)" = 0 ] || { echo "$0 must run as root" >&2; exit 1; }
    need ip unshare
    if [ -n "${WITH_DEBIAN:-}" ] && [ ! -e "$DEBIAN" ]; then
        need mmdebstrap
        mkdir -p "${DEBIAN%/*}"
        unshare --mount mmdebstrap --quiet --variant=apt --include="$DEBIAN_PACKAGES" \
            --dpkgopt=path-exclude=/usr/share/{javascript,locale}/\* bookworm "$DEBIAN.new.tar"
        mv "$DEBIAN.new.tar" "$DEBIAN"
    fi
    # /tmp may be a tmpfs, which the broker rejects as a data directory.
    SANDBOX=$(mktemp -d -p /var/tmp corelane-XXXXXX)
    export SANDBOX
    list_cgroup_hierarchies >"$SANDBOX/hierarchies"
    mapfile -t groups < <(awk -v name="${SANDBOX##*/}" '{ print $4 "/" name }' "$SANDBOX/hierarchies")
    trap remove_sandbox EXIT
    enter_sandbox "$@" &
    wait $!
    exit
fi

cd "$SANDBOX" || exit
while read -r type point options _; do
    umount "$point"
    mount -t "$type" -o "$options" none "$point"
done <hierarchies
mount -t tmpfs none /run
mkdir -p private/{etc,work,opt,var/{lib,log,cache}}
mount -t overlay -o lowerdir=/etc,upperdir=private/etc,workdir=private/work none /etc
for dir in /var/{lib,log,cache}; do mount --bind "private$dir" "$dir"; done
# containerd creates a directory in /opt.
mkdir private/opt-work
mount -t overlay -o lowerdir=/opt,upperdir=private/opt,workdir=private/opt-work none /opt
mount --make-rshared /
ip link set lo up
unset ENGINE "${!DOCKER_@}" "${!COMPOSE_@}" "${!HELM_@}"
export HOME=$SANDBOX TMPDIR=$SANDBOX
. "$ROOT/broker/tests/e2e/testkit/checks.sh"

# Asserts that a command fails. `! command` cannot do this, because `set -e` ignores its status.
must_fail() { if "$@"; then echo "expected a failure: $*"; return 1; fi; }

# These helpers produce and verify 1,000 records in the topic "durable". Their arguments are a command prefix
# that runs the corelane CLI.
write_records() { seq 1000 | "$@" produce durable; }
has_records() { "$@" consume durable --exit | sort -n >received && seq 1000 | cmp - received; }

# Usage: uses_backend BACKEND COMMAND_PREFIX...
uses_backend() { "${@:2}" status >status && grep -w "$1" status; }

# Docker 25 and containerd 2 removed io_uring from their default seccomp profiles. To test that with older versions too,
# this wraps runc and removes it from their long list of allowed calls. Corelane's profile has a separate rule for it.
block_io_uring_by_default() {
    need jq runc
    cp "$(command -v runc)" /run/real-runc
    cat >/run/wrapped-runc <<'END'
#!/bin/sh
for argument; do
    if [ "${previous-}" = --bundle ]; then
        jq '(.linux.seccomp.syscalls[]?.names | select(length > 3)) |= map(select(startswith("io_uring") | not))' \
            "$argument/config.json" >"$argument/new.json" && mv "$argument/new.json" "$argument/config.json"
    fi
    previous=$argument
done
exec /run/real-runc "$@"
END
    chmod +x /run/wrapped-runc
    mount --bind /run/wrapped-runc "$(command -v runc)"
}

daemon() { "$@" >"/var/log/$1.log" 2>&1 & }

# Retries a command for up to 240 seconds, and prints the end of the daemon logs on timeout.
retry() {
    local end=$((SECONDS + 240))
    until "$@"; do
        [ $SECONDS -lt $end ] || { tail -n 4 /var/log/*.log; return 1; }
        sleep 2
    done
}

# Starts dockerd with the given options and builds the "corelane" image from the project's Dockerfile.
# $DEBIAN replaces the base image, so the test needs no registry.
build_image() {
    need docker dockerd
    block_io_uring_by_default
    # Prefer the Docker client that was installed with this daemon.
    PATH=$(dirname "$(command -v dockerd)")/../bin:$PATH
    echo '{}' >docker.json
    daemon dockerd --config-file docker.json "$@"
    retry docker version
    docker import --change "ENV PATH=/usr/local/bin:/usr/sbin:/usr/bin" "$DEBIAN" debian:bookworm-slim
    CORELANE_BIN=$PROGRAM "$ROOT/deploy/container/build"
}
