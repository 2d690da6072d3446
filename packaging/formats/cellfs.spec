# packaging/formats/rpm.sh defines the macros that start with cellfs_.

# The files are final. rpmbuild must not strip, compress or split them.
%global __os_install_post %{nil}
%global debug_package %{nil}
%global _build_id_links none
%global _binary_payload w6.gzdio

Name: cellfs
Version: %{cellfs_version}
Release: %{cellfs_revision}
Summary: Replicated file system whose history is git
License: MIT OR Apache-2.0
Packager: %{cellfs_maintainer}
Requires: fuse3, git-core >= 2.39
Recommends: ca-certificates, openssh-clients

%description
%(cat %{cellfs_description})

%install
cp -a %{cellfs_root}/. %{buildroot}

# The service is not started, because a first start without settings founds a cell of its own.
%post
/usr/libexec/cellfs/control-nodes switch

%preun
if [ "$1" = 0 ]; then /usr/libexec/cellfs/control-nodes stop; fi

%postun
if [ "$1" = 0 ] && [ -d /run/systemd/system ]; then systemctl daemon-reload || true; fi

%files
%config(noreplace) /etc/cellfs.toml
/usr/bin/cellfs
/usr/sbin/mount.cellfs
/usr/sbin/mount.fuse.cellfs
/usr/lib/systemd/system/cellfs.service
/usr/lib/systemd/user/cellfs.service
/usr/libexec/cellfs
/usr/share/bash-completion/completions/cellfs
/usr/share/fish/vendor_completions.d/cellfs.fish
/usr/share/zsh/site-functions/_cellfs
%doc /usr/share/doc/cellfs
%doc /usr/share/man/man1/*
%doc /usr/share/man/man8/*

%changelog
* %{cellfs_date} %{cellfs_maintainer} - %{version}-%{release}
- Release %{version}
