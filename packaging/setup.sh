#!/usr/bin/env bash
# Prepares a machine to run or to test cellfs.
#
#   packaging/setup.sh              builds and installs the optimized cellfs, its manual pages and its completions
#   packaging/setup.sh --for-tests  installs what packaging/test.sh needs
#   packaging/setup.sh --for-lints  installs what the lints of .ci/run need; it can follow --for-tests
#
# The script lists the packages and tools that are missing, and asks before it installs them. It does
# not ask if its input is no terminal. Only apt runs as root, by sudo. Without apt, the script names
# the missing packages instead.
#
# cellfs goes to /usr/local for root, and to ~/.local for other users. PREFIX names another directory.
# The tools go to ~/.cache/cellfs-test-tools, which you can delete. CELLFS_TEST_TOOLS names another directory.
set -euo pipefail
cd "$(dirname "$0")/.."
# shellcheck source=packaging/common.sh
. packaging/common.sh

for_tests='' for_lints=''
for argument in "$@"; do
    case $argument in
    --for-tests) for_tests=yes ;;
    --for-lints) for_lints=yes ;;
    *) help_or_refuse "$argument" ;;
    esac
done

install_tools() {
    # shellcheck source=packaging/tools.sh
    . packaging/tools.sh
    local wanted=(${for_tests:+"${TEST_PACKAGES[@]}"} ${for_lints:+"${LINT_PACKAGES[@]}"})
    mapfile -t wanted < <(printf '%s\n' "${wanted[@]}" | sort -u)
    plan_build "${wanted[@]}"
    plan_tools ${for_tests:+"${TEST_TOOLS[@]}"} ${for_lints:+"${LINT_TOOLS[@]}"}
    confirm_plan

    if has_apt; then
        packages "${needed_packages[@]}" "${wanted[@]}"
    else
        say "This machine has no apt. Install the packages that Debian calls: ${wanted[*]}"
    fi
    rust
    install_missing_tools
}

install_cellfs() {
    local prefix=$HOME/.local place
    [ "$EUID" != 0 ] || prefix=/usr/local
    prefix=${PREFIX:-$prefix}
    [[ $prefix = /* ]] || prefix=$caller_directory/$prefix
    local cellfs=$prefix/bin/cellfs man=$prefix/share/man has_helpers=''
    if [ "$EUID" = 0 ] && [ -z "${PREFIX-}" ]; then has_helpers=yes; fi

    # `cellfs serve` works without FUSE, so its lack does not end the installation.
    explain_missing_fuse >&2
    plan_build
    plan+=("$cellfs, with its manual pages and completions in $prefix/share")
    [ -z "$has_helpers" ] || plan+=('the links /sbin/mount.cellfs and /sbin/mount.fuse.cellfs, for /etc/fstab')
    confirm_plan

    build_tools
    rust
    say 'building cellfs'
    cargo build --release --locked

    umask 022
    install -D -m 755 "$(target_directory)/release/cellfs" "$cellfs"
    "$cellfs" manual-pages "$man/man1" >/dev/null
    for place in bash:bash-completion/completions/cellfs zsh:zsh/site-functions/_cellfs \
        fish:fish/vendor_completions.d/cellfs.fish; do
        "$cellfs" completions "${place%:*}" | install -D -m 644 /dev/stdin "$prefix/share/${place#*:}"
    done
    if [ -n "$has_helpers" ]; then
        # mount(8) looks for helpers with these names.
        ln -sfn "$cellfs" /sbin/mount.cellfs
        ln -sfn "$cellfs" /sbin/mount.fuse.cellfs
        install -D -m 644 -t "$man/man8" packaging/formats/mount.cellfs.8
    fi

    say "installed $cellfs: $("$cellfs" --version)"
    [[ :$PATH: = *":$prefix/bin:"* ]] || echo "Your PATH lacks that directory. Run: export PATH=${prefix@Q}/bin:\$PATH"
}

if [ -n "$for_tests$for_lints" ]; then install_tools; else install_cellfs; fi
