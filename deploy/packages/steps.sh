# What both packages do when they come and go. They never start the broker: a cluster is named before the first start, a new
# version may change the format of the data for good, and nodes restart one after the other. They never delete records.
# shellcheck shell=sh

add_user() {
    getent group corelane >/dev/null || groupadd --system corelane
    getent passwd corelane >/dev/null ||
        useradd --system --gid corelane --home-dir /var/lib/corelane --shell /usr/sbin/nologin corelane
}

booted() { [ -d /run/systemd/system ]; }

reload_units() { if booted; then systemctl daemon-reload; fi; }

installed() {
    [ -d /var/lib/corelane ] || install -d -o corelane -g corelane -m 750 /var/lib/corelane
    reload_units
    if booted && systemctl --quiet is-active corelane; then
        echo "The program before still runs. Make a backup (in a cluster: corelane cluster may-stop), then: systemctl restart corelane"
    else
        echo "Settings are in /etc/corelane/server.properties. To start: systemctl enable --now corelane"
    fi
}

stop_for_good() {
    if booted; then systemctl stop corelane; fi
    if command -v systemctl >/dev/null; then systemctl --quiet disable corelane || true; fi
    echo "Records stay in /var/lib/corelane."
}

deb_postinst() {
    [ "$1" = configure ] || return 0
    add_user
    # Settings may hold passwords.
    [ -n "$2" ] || install -d -g corelane -m 750 /etc/corelane
    installed
}

deb_prerm() { if [ "$1" = remove ]; then stop_for_good; fi; }

deb_postrm() { reload_units; }
