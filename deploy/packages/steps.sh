# Install and removal hooks that the .deb and .rpm packages share.
#
# The hooks never start or restart the broker: a cluster must be configured before its first start, a new
# version may upgrade the data format irreversibly, and cluster nodes must restart one at a time.
# The hooks also never delete data.
# shellcheck shell=sh

add_user() {
    getent group corelane >/dev/null || groupadd --system corelane
    getent passwd corelane >/dev/null ||
        useradd --system --gid corelane --home-dir /var/lib/corelane --shell /usr/sbin/nologin corelane
}

systemd_is_running() { [ -d /run/systemd/system ]; }

reload_units() { if systemd_is_running; then systemctl daemon-reload; fi; }

post_install() {
    [ -d /var/lib/corelane ] || install -d -o corelane -g corelane -m 750 /var/lib/corelane
    reload_units
    if systemd_is_running && systemctl --quiet is-active corelane; then
        echo "The previous version is still running. Take a backup (in a cluster, run corelane cluster may-stop), then run:"
        echo "  sudo -u corelane corelane serve --check --config /etc/corelane/server.properties && systemctl restart corelane"
    else
        echo "The configuration is in /etc/corelane/server.properties. To start the broker, run: systemctl enable --now corelane"
    fi
}

stop_and_disable() {
    if systemd_is_running; then systemctl stop 'corelane-function@*' corelane-http corelane; fi
    if command -v systemctl >/dev/null; then systemctl --quiet disable corelane-function@.service corelane-http corelane || true; fi
    echo "The data in /var/lib/corelane has been kept."
}

deb_postinst() {
    [ "$1" = configure ] || return 0
    add_user
    # The configuration may contain passwords, so restrict access to it on the first install.
    [ -n "$2" ] || install -d -g corelane -m 750 /etc/corelane
    post_install
}

deb_prerm() { if [ "$1" = remove ]; then stop_and_disable; fi; }

deb_postrm() { reload_units; }
