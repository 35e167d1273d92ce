# Sourced by the tests of this folder, which need root. It runs the test again with processes, mounts, network and cgroups of its
# own, so that all of it goes when it ends. With WITH_DEBIAN=1, $DEBIAN is an archive of a small Debian, made once.
# shellcheck shell=bash
. "$(dirname "${BASH_SOURCE[0]}")/../program.sh"
DEBIAN=$TARGET/deploy/bookworm-gcc.tar

# Type, mount point and options of each hierarchy of cgroups, and where this process is in it.
hierarchies() {
    local type point options name
    findmnt -rn -t cgroup,cgroup2 -o FSTYPE,TARGET,FS-OPTIONS | while read -r type point options; do
        [ "$type" = cgroup2 ] && name= || name="[^:]*\b${point##*/}"
        echo "$type $point $options $point$(sed -n "s/^[0-9]*:$name://p" /proc/self/cgroup)"
    done
}

enter() {
    local group
    for group in "${groups[@]}"; do
        mkdir "$group"
        [ ! -e "$group/cpuset.mems" ] || cp "$group"/../cpuset.{cpus,mems} "$group"
        echo $BASHPID >"$group/cgroup.procs"
    done
    CORELANE_BIN=$PROGRAM exec unshare --mount --net --uts --ipc --cgroup --pid --kill-child --mount-proc "$0" "$@"
}

leave() {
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
    [ "$(id -u)" = 0 ] || { echo "$0 needs root" >&2; exit 1; }
    need ip unshare
    if [ -n "${WITH_DEBIAN:-}" ] && [ ! -e "$DEBIAN" ]; then
        need mmdebstrap
        mkdir -p "${DEBIAN%/*}"
        unshare --mount mmdebstrap --quiet --variant=apt --include=systemd,passwd,rpm,ca-certificates,gcc,libc6-dev,make bookworm "$DEBIAN.new.tar"
        mv "$DEBIAN.new.tar" "$DEBIAN"
    fi
    # /tmp may lie in memory, where a broker keeps no records.
    SANDBOX=$(mktemp -d -p /var/tmp corelane-XXXXXX)
    export SANDBOX
    hierarchies >"$SANDBOX/hierarchies"
    mapfile -t groups < <(awk -v name="${SANDBOX##*/}" '{ print $4 "/" name }' "$SANDBOX/hierarchies")
    trap leave EXIT
    enter "$@" &
    wait $!
    exit
fi

cd "$SANDBOX" || exit
while read -r type point options _; do
    umount "$point"
    mount -t "$type" -o "$options" none "$point"
done <hierarchies
mount -t tmpfs none /run
mkdir -p own/{etc,work,opt,var/{lib,log,cache}}
mount -t overlay -o lowerdir=/etc,upperdir=own/etc,workdir=own/work none /etc
for folder in /var/{lib,log,cache}; do mount --bind "own$folder" "$folder"; done
# containerd makes a folder there.
mkdir own/opt-work
mount -t overlay -o lowerdir=/opt,upperdir=own/opt,workdir=own/opt-work none /opt
mount --make-rshared /
ip link set lo up
unset ENGINE "${!DOCKER_@}" "${!COMPOSE_@}" "${!HELM_@}"
export HOME=$SANDBOX TMPDIR=$SANDBOX
. "$ROOT/broker/tests/clients/checks.sh"

# `! command` never ends a script.
refused() { if "$@"; then echo "did not fail: $*"; return 1; fi; }

# Both take the topic "kept", and a command that runs `corelane` with the arguments that follow.
write_records() { seq 1000 | "$@" produce kept; }
has_records() { "$@" consume kept --exit | sort -n >got && seq 1000 | cmp - got; }

daemon() { "$@" >"/var/log/$1.log" 2>&1 & }

patiently() {
    local end=$((SECONDS + 240))
    until "$@"; do
        [ $SECONDS -lt $end ] || { tail -n 4 /var/log/*.log; return 1; }
        sleep 2
    done
}

# Starts Docker, and builds the image "corelane" by our Dockerfile. $DEBIAN stands for its base, so that no registry is needed.
build_image() { # option of dockerd...
    need docker dockerd
    # The client that came with this engine.
    PATH=$(dirname "$(command -v dockerd)")/../bin:$PATH
    echo '{}' >docker.json
    daemon dockerd --config-file docker.json "$@"
    patiently docker version
    docker import --change "ENV PATH=/usr/local/bin:/usr/sbin:/usr/bin" "$DEBIAN" debian:bookworm-slim
    CORELANE_BIN=$PROGRAM "$ROOT/deploy/container/build"
}
