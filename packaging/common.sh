# shellcheck shell=bash
# Functions that the scripts in this directory share. Source it in the root of the repository.

say() { printf '\n== %s\n' "$*"; }
die() { printf '%s\n' "$*" >&2; exit 1; }
as_root() { if [ "$(id -u)" = 0 ]; then "$@"; else sudo "$@"; fi; }
has_apt() { command -v dpkg-query >/dev/null && command -v apt-get >/dev/null; }

# packages NAME...: installs the Debian packages that are missing.
packages() {
    local missing=() name
    has_apt || die "This script needs Debian's apt to install: $*"
    for name in "$@"; do
        dpkg-query -W -f '${Status}' "$name" 2>/dev/null | grep -q 'ok installed' || missing+=("$name")
    done
    if [ ${#missing[@]} = 0 ]; then
        say "packages: all here: $*"
        return
    fi
    say "packages: installing ${missing[*]}"
    as_root apt-get update -q
    as_root env DEBIAN_FRONTEND=noninteractive apt-get install -q -y --no-install-recommends "${missing[@]}"
}

# programs PROGRAM:PACKAGE...: installs the package of each program that is missing.
programs() {
    local pair names=() wanted=()
    for pair in "$@"; do
        if ! PATH=$PATH:/usr/sbin command -v "${pair%:*}" >/dev/null; then
            names+=("${pair%:*}")
            wanted+=("${pair#*:}")
        fi
    done
    [ ${#wanted[@]} != 0 ] || return 0
    has_apt || die "Install these programs, and run the script again: ${names[*]}"
    packages "${wanted[@]}"
}

# Installs what a build needs, apart from Rust.
build_tools() {
    if has_apt; then
        packages git fuse3 ca-certificates curl gcc libc6-dev
        return
    fi
    local name missing=()
    for name in git fusermount3 curl cc; do
        command -v "$name" >/dev/null || missing+=("$name")
    done
    [ ${#missing[@]} = 0 ] || die "cellfs needs git, FUSE 3, curl and a C compiler. This machine lacks: ${missing[*]}
Install them as root, and run the script again:
  Fedora, RHEL:  dnf install git fuse3 curl gcc
  openSUSE:      zypper install git fuse3 curl gcc
  Arch:          pacman -S git fuse3 curl gcc"
}

rust() {
    export PATH="${CARGO_HOME:-$HOME/.cargo}/bin:$PATH"
    if ! command -v cargo >/dev/null; then
        say "Rust: installing rustup for $(id -un)"
        curl --proto '=https' --tlsv1.2 -sSf https://sh.rustup.rs | sh -s -- -y --profile minimal --default-toolchain none
    fi
    # rust-toolchain.toml names the version.
    if command -v rustup >/dev/null; then
        rustup show active-toolchain >/dev/null 2>&1 || rustup toolchain install
    fi
    say "Rust: $(cargo --version)"
}

# Cargo's configuration can move the target directory.
target_directory() {
    cargo metadata --locked --no-deps --format-version 1 | sed -n 's/.*"target_directory":"\([^"]*\)".*/\1/p'
}
