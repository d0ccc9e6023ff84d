# packaging/build lays out the files, and lists them and copies the scripts into %%{work}.
%global _build_id_links none
%global _buildhost localhost
%global use_source_date_epoch_as_buildtime 1
%global clamp_mtime_to_source_date_epoch 1

Name: atm
Version: %{atm_version}
Release: 1
Summary: Highly available layer-4 load balancer
License: Apache-2.0
Packager: The ATM maintainers <maintainers@atm.invalid>
Requires: iproute nftables procps-ng
Requires(post): coreutils shadow-utils
Requires(preun): grep iproute nftables procps-ng
Recommends: ca-certificates dbus logrotate
Suggests: curl jq

%description
ATM does the work of keepalived and IPVS in one daemon. It keeps a virtual IP
address reachable, and forwards TCP and UDP to servers by tunnel, direct
routing or NAT. If the active load balancer fails, another takes over, and the
balanced connections go on without conntrackd.

%files -f %{work}/files

# rpm passes the number of versions that remain installed. These lines translate it for the Debian
# scripts, which rpmbuild appends. In an upgrade, the old version's %%preun must not stop atmd.
%post -f %{work}/postinst
if [ "$1" = 1 ]; then set -- configure; else set -- configure upgrade; fi

%preun -f %{work}/prerm
[ "$1" = 0 ] || exit 0
systemctl --quiet --no-reload disable atmd.service 2>/dev/null || :
set -- remove

%postun
[ ! -d /run/systemd/system ] || systemctl daemon-reload || :
