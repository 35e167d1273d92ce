# Packs the tree that deploy/packages/build has laid out.
%global debug_package %{nil}
%global __os_install_post %{nil}
%global _build_id_links none
%global _binary_payload w6.gzdio

Name: corelane
Version: %{our_version}
Release: %{our_release}
Summary: Message broker for Kafka clients
License: Apache-2.0
Requires(pre): /usr/sbin/useradd
Provides: user(corelane) group(corelane)

%description
Every record that is acknowledged is on disk. Needs Linux 6.1 with io_uring.

%install
cp -a "%{tree}/." "%{buildroot}"

%pre
%include %{steps}
add_user

%post
%include %{steps}
installed

%preun
%include %{steps}
if [ "$1" = 0 ]; then stop_for_good; fi

%postun
%include %{steps}
reload_units

%files
%dir %attr(750, root, corelane) /etc/corelane
%config(noreplace) /etc/corelane/server.properties
/usr/bin/corelane
/usr/bin/corelane-tune
/usr/lib/systemd/system/corelane.service
/usr/share/bash-completion/completions/corelane
/usr/share/fish/vendor_completions.d/corelane.fish
/usr/share/zsh/site-functions/_corelane
%doc /usr/share/doc/corelane
%doc /usr/share/man/man1/corelane*.1.gz
