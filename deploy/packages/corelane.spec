# Packages the files that deploy/packages/build has staged.
%global debug_package %{nil}
%global __os_install_post %{nil}
%global _build_id_links none
%global _binary_payload w6.gzdio

Name: corelane
Version: %{package_version}
Release: %{package_release}
Summary: Message broker for Kafka, AMQP, JMS, MQTT, STOMP, RocketMQ and HTTP clients
License: Apache-2.0
Requires(pre): /usr/sbin/useradd
Provides: user(corelane) group(corelane)

%description
By default, Corelane syncs every record to disk before acknowledging it.
It requires Linux 6.1 or later.

%install
cp -a "%{tree}/." "%{buildroot}"

%pre
%include %{steps}
add_user

%post
%include %{steps}
post_install

%preun
%include %{steps}
if [ "$1" = 0 ]; then stop_and_disable; fi

%postun
%include %{steps}
reload_units

%files
%dir %attr(750, root, corelane) /etc/corelane
%config(noreplace) /etc/corelane/server.properties
/usr/bin/corelane
/usr/bin/corelane-tune
/usr/lib/systemd/system/corelane*.service
/usr/share/bash-completion/completions/corelane
/usr/share/fish/vendor_completions.d/corelane.fish
/usr/share/zsh/site-functions/_corelane
%doc /usr/share/doc/corelane
%doc /usr/share/man/man1/corelane*.1.gz
