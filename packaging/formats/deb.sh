# shellcheck shell=bash
# deb.sh CONTENTS SCRATCH OUT: builds the Debian package.
set -euo pipefail
contents=$1 scratch=$2 out=$3
root=$scratch/debian/cellfs
# shellcheck source=packaging/toolchain.sh
. packaging/toolchain.sh

bash packaging/formats/system-root.sh "$contents" "$root"
mv "$root"/usr/share/zsh/{site-functions,vendor-completions}
mv "$root"/usr/share/doc/cellfs/changelog{,.Debian}.gz
install -D -m 755 -t "$root/DEBIAN" packaging/formats/deb/{postinst,prerm,postrm}
echo /etc/cellfs.toml >"$root/DEBIAN/conffiles"
(cd "$root" && find usr -type f -print0 | sort -z | xargs -0 md5sum >DEBIAN/md5sums)

if [ -n "$TARGET" ]; then
    # dpkg-shlibdeps knows only the libraries of this machine. Debian 10 has the second name for libgcc.
    architecture=$(debian_architecture "$ARCH")
    libraries="libc6 (>= $GLIBC), libgcc-s1 | libgcc1"
else
    architecture=$(dpkg --print-architecture)
    # dpkg-shlibdeps works only in a directory that has this file.
    touch "$scratch/debian/control"
    libraries=$(cd "$scratch" && dpkg-shlibdeps -O debian/cellfs/usr/bin/cellfs)
fi
cat >"$root/DEBIAN/control" <<END
Package: cellfs
Version: $VERSION-$REVISION
Architecture: $architecture
Maintainer: $MAINTAINER
Installed-Size: $(du -sk --apparent-size "$root/usr" | cut -f 1)
Depends: ${libraries#shlibs:Depends=}, fuse3, git (>= 1:2.39)
Recommends: ca-certificates, openssh-client
Section: net
Priority: optional
Description: replicated file system whose history is git
$(sed 's/^/ /' packaging/formats/description)
END
dpkg-deb --root-owner-group -Zgzip -z6 --build "$root" "$out" >/dev/null
