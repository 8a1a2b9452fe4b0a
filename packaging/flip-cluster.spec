# scripts/package defines the macros flip_*. It has built the program, and has put all files into flip_tree.

# The program may be for another architecture, and is stripped already.
%global __os_install_post %{nil}
%global _build_id_links none
%global _build_name_fmt %%{NAME}-%%{VERSION}-%%{RELEASE}.%%{ARCH}.rpm
# Every rpm since RHEL 8 reads xz.
%global _binary_payload w6.xzdio
%global _buildhost localhost
%global use_source_date_epoch_as_buildtime 1
%global clamp_mtime_to_source_date_epoch 1

Name: flip-cluster
Version: %{flip_version}
Release: 1
Summary: Keeps virtual IP addresses reachable when servers fail
License: Apache-2.0 OR MIT
Recommends: iproute

%description
A daemon on each server decides with the others which of them holds which
address, and moves it when a server goes down. Scripts let it manage anything
else that one server at a time should run.

%install
cp -a %{flip_tree}/. %{buildroot}
rm -r %{buildroot}/etc/ufw
mv %{buildroot}/usr/share/zsh/vendor-completions %{buildroot}/usr/share/zsh/site-functions

%post
# A scriptlet gets the number of versions that are installed afterwards, and Debian's scripts expect words.
if [ "$1" -gt 1 ]; then set -- configure upgrade; else set -- configure; fi
%include %{flip_packaging}/debian/postinst

%preun
# The other servers take what this one holds.
if [ "$1" -eq 0 ] && [ -d /run/systemd/system ]; then
    systemctl disable --quiet --now flip.service || true
    systemctl disable --quiet flip-host@.service flip-watchdog.socket || true
    systemctl stop 'flip-host@*' flip-watchdog.socket || true
fi

%postun
if [ "$1" -gt 0 ]; then set -- upgrade; else set -- remove; fi
%include %{flip_packaging}/debian/postrm

%files
%dir /etc/flip
/usr/bin/flip
/usr/lib/firewalld/services/flip.xml
/usr/lib/systemd/system/flip*
/usr/share/bash-completion/completions/flip
/usr/share/fish/vendor_completions.d/flip.fish
/usr/share/zsh/site-functions/_flip
%doc /usr/share/man/man8/flip.8.gz
%doc /usr/share/doc/flip-cluster
