# shellcheck shell=bash
# contents.sh PROGRAM DIR [RUNNER...]: collects the files that all packages share, laid out as in /usr/local.
# RUNNER is the command that starts a program for another processor or glibc.
set -euo pipefail
program=$1 to=$2 runner=("${@:3}")
doc=$to/share/doc/cellfs man=$to/share/man

mkdir -p "$to"/{bin,sbin} "$doc" "$man"/man{1,8}
"$STRIP" --remove-section=.comment -o "$to/bin/cellfs" "$program"
chmod 755 "$to/bin/cellfs"
# mount(8) looks for helpers with these names.
ln -s ../bin/cellfs "$to/sbin/mount.cellfs"
ln -s ../bin/cellfs "$to/sbin/mount.fuse.cellfs"

install -D -m 644 packaging/cellfs.service "$to/lib/systemd/system/cellfs.service"
install -D -m 644 packaging/cellfs-user.service "$to/lib/systemd/user/cellfs.service"

"${runner[@]}" "$program" manual-pages "$man/man1" >/dev/null
install -m 644 packaging/formats/mount.cellfs.8 "$man/man8"
gzip -9n "$man"/man?/*
ln -s mount.cellfs.8.gz "$man/man8/mount.fuse.cellfs.8.gz"

for place in bash:bash-completion/completions/cellfs zsh:zsh/site-functions/_cellfs \
    fish:fish/vendor_completions.d/cellfs.fish; do
    "${runner[@]}" "$program" completions "${place%:*}" | install -D -m 644 /dev/stdin "$to/share/${place#*:}"
done

# The manual keeps the layout of the repository, so that its links work.
for file in README.md CHANGELOG.md .github/CONTRIBUTING.md LICENSE-{MIT,APACHE} docs/*/*.md docs/*/*.png \
    packaging/cellfs{.toml,.service,-user.service}; do
    install -D -m 644 "$file" "$doc/$file"
done
python3 packaging/formats/notices.py | gzip -9n >"$doc/third-party-notices.gz"
{
    cat <<'END'
cellfs is licensed under the MIT License or the Apache License 2.0, at your option.
On Debian, the latter is in /usr/share/common-licenses/Apache-2.0.
The program contains Rust libraries. Their licenses are in third-party-notices.gz.

END
    cat LICENSE-MIT
} >"$doc/copyright"
gzip -9n >"$doc/changelog.gz" <<END
cellfs ($VERSION-$REVISION) unstable; urgency=medium

  * Release $VERSION, built from commit $(git rev-parse --short HEAD 2>/dev/null || echo unknown).

 -- $MAINTAINER  $(date -R -u -d "@$SOURCE_DATE_EPOCH")
END
