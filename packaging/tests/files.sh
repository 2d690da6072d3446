# shellcheck shell=bash
# Checks the files that packaging/build.sh makes, and the scripts that install from source.
# shellcheck source=packaging/tests/lab.sh
. packaging/tests/lab.sh

version=$("$prepared/cellfs" --version)
cd "$prepared/packages-1"

step 'the checksums cover all four forms'
sha256sum --check --quiet SHA256SUMS
expect $'deb\ngz\nrpm\nwhl' sort <<<"$(sed 's/.*\.//' SHA256SUMS)"

step 'lintian reports no error'
lintian --allow-root --fail-on error --tag-display-limit 3 cellfs_*.deb

step 'the .deb, the .rpm and the archive have all their files'
mkdir "$work"/{deb,rpm,tar}
dpkg-deb --raw-extract cellfs_*.deb "$work/deb"
rpm --root "$work/rpm" --install --nodeps --noscripts --force-debian cellfs-*.rpm
mkdir "$work/tar/usr"
tar -xf cellfs-*.tar.gz -C "$work/tar/usr" --strip-components=1
for form in deb rpm tar; do
    usr=$work/$form/usr
    expect "$version" "$usr/bin/cellfs" --version
    for file in sbin/mount.{,fuse.}cellfs lib/systemd/{system,user}/cellfs.service \
        share/man/man1/cellfs{,-mount}.1.gz share/man/man8/mount.cellfs.8.gz \
        share/bash-completion/completions/cellfs share/fish/vendor_completions.d/cellfs.fish \
        share/doc/cellfs/{copyright,third-party-notices.gz,packaging/cellfs.toml}; do
        [ -s "$usr/$file" ] || fail "the $form lacks $file"
    done
    ls "$usr"/share/zsh/*/_cellfs "$usr"/share/doc/cellfs/changelog*.gz >/dev/null
done
expect /etc/cellfs.toml cat "$work/deb/DEBIAN/conffiles"
expect /etc/cellfs.toml rpm -qp --configfiles cellfs-*.rpm
expect $'600\n600' stat -c %a "$work"/{deb,rpm}/etc/cellfs.toml
for requirement in fuse3 git-core libc.so.6; do expect_in "$requirement" "$(rpm -qp --requires cellfs-*.rpm)"; done
expect_in 'fuser 0.' "$(zcat "$work/deb/usr/share/doc/cellfs/third-party-notices.gz")"

usr=$work/deb/usr
step 'every manual page renders without a warning'
for page in "$usr"/share/man/man?/*; do
    expect_in SYNOPSIS "$(MANWIDTH=100 man --warnings -l "$page" 2>"$work/warnings")"
    [ ! -s "$work/warnings" ] || fail "$page: $(cat "$work/warnings")"
done
expect_in --join "$(man -M "$usr/share/man" cellfs-mount)"

step 'bash, zsh and fish complete a command'
# shellcheck disable=SC2016 # The inner shells expand the variables.
{
    expect status bash -c '. "$1"; COMP_WORDS=(cellfs statu) COMP_CWORD=1
        "$(complete -p cellfs | sed "s/.*-F \([^ ]*\).*/\1/")" cellfs statu cellfs; echo "${COMPREPLY[*]}"' \
        bash "$usr/share/bash-completion/completions/cellfs"
    expect_in status "$(fish --no-config -c 'source $argv[1]; complete -C "cellfs statu"' \
        "$usr/share/fish/vendor_completions.d/cellfs.fish")"
    # zsh completes only on a terminal.
    timeout 60 zsh -f -c 'zmodload zsh/zpty; zpty shell zsh -f -i
        zpty -w shell "fpath=($1 \$fpath); autoload -U compinit; compinit -u -D; PS1=ready\$((6 * 7))"
        zpty -r shell seen "*ready42*"; zpty -w -n shell "cellfs statu"$'"'\\t'"'; zpty -r shell seen "*status*"' \
        zsh "$usr/share/zsh/vendor-completions"
}

step 'the wheel runs with uvx and installs with pipx'
# pipx would first update pip, for which it needs the network.
/usr/bin/python3 -m venv "$work/pipx-shared"
export PATH=$prepared/uv:$HOME/.local/bin:$PATH UV_OFFLINE=1 PIP_NO_INDEX=1 PIPX_SHARED_LIBS=$work/pipx-shared
commands=$(section install.md Wheel)
printed=$(bash -euo pipefail -c "$commands")
expect_in "$version" "$printed"
expect "$version" ~/.local/bin/cellfs --version

step 'a node that uvx started takes a push after the cache of uv is gone'
mkdir "$work/folder"
export CELLFS_STATE=$work/state
uvx --from ./cellfs-*.whl cellfs mount "$work/folder" --listen 127.0.0.1:0 >/dev/null 2>&1
rm -r ~/.cache/uv
git init -q -b main "$work/project"
echo pushed >"$work/project/f"
git -C "$work/project" add f
git -C "$work/project" commit -q -m 'Add a file'
git -C "$work/project" push -q "$(cellfs volume url --write)" main
wait_until prints pushed cat "$work/folder/f"
cellfs umount --all >/dev/null

step 'without apt, setup.sh names what is missing'
mkdir "$work/bin"
ln -s "$(command -v bash)" "$(command -v dirname)" "$(command -v git)" "$work/bin"
expect_failure env PATH="$work/bin" "$work/source/packaging/setup.sh" 2>"$work/said"
expect_in 'This machine lacks: fusermount3 curl cc' "$(cat "$work/said")"
