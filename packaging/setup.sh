#!/usr/bin/env bash
# Prepares a machine to run or to test cellfs.
#
#   packaging/setup.sh              installs packages and Rust, builds and installs cellfs
#   packaging/setup.sh --for-tests  installs packages, Rust, and the tools that the tests run
#
# Needs root or sudo. The program goes to /usr/local/bin for root, and to ~/.local/bin for other
# users. PREFIX=/opt/cellfs selects /opt/cellfs/bin. Without apt, the script names the missing
# packages instead of installing them.
set -euo pipefail
cd "$(dirname "$0")/.."
# shellcheck source=packaging/common.sh
. packaging/common.sh

to_test=(faketime openssl python3 diffutils rsync strace iproute2 nftables systemd procps libacl1-dev
    acl attr make binutils tar stress-ng git-lfs python3-venv shellcheck openssh-client sshfs rclone restic
    lftp socat unzip openssh-sftp-server tinyproxy-bin miniupnpd-nftables chromium)

# Debian 12 has promtool only in the package of the Prometheus server, which starts a service.
promtool_alone() (
    say "promtool: unpacking it to /usr/local/bin"
    as_root apt-get update -q
    dir=$(mktemp -d)
    trap 'rm -rf "$dir"' EXIT
    cd "$dir"
    apt-get download -q promtool 2>/dev/null || apt-get download -q prometheus
    dpkg-deb --fsys-tarfile ./*.deb | tar -x ./usr/bin/promtool
    as_root install -m 755 usr/bin/promtool /usr/local/bin/promtool
)

# Installs program $1 from the package $2, which Debian lacks. Without micromamba, its test is skipped.
from_conda() {
    if command -v "$1" >/dev/null || ! command -v micromamba >/dev/null; then return; fi
    local tools=${CARGO_HOME:-$HOME/.cargo}
    say "$1: installing it in $tools/cellfs-$1"
    if ! micromamba create -q -y -p "$tools/cellfs-$1" --override-channels -c conda-forge "$2"; then
        say "$1: conda-forge did not deliver it, so its test is skipped"
        return
    fi
    mkdir -p "$tools/bin"
    ln -sfn "$tools/cellfs-$1/bin/$1" "$tools/bin/"
    # Tests that were compiled without the program stay skipped until this file changes.
    touch integration/testkit/needs/src/lib.rs
}
# The package of nginx starts a service too.
nginx_alone() (
    say "nginx: unpacking it to /usr/local/bin"
    packages libpcre2-8-0
    as_root apt-get update -q
    dir=$(mktemp -d)
    trap 'rm -rf "$dir"' EXIT
    cd "$dir"
    apt-get download -q nginx
    dpkg-deb --fsys-tarfile ./*.deb | tar -x ./usr/sbin/nginx
    as_root install -m 755 usr/sbin/nginx /usr/local/bin/nginx
)

# The tests start their own sshd. Debian's service neither starts now nor at boot while this file exists.
sshd_without_service() {
    say "sshd: installing it; /etc/ssh/sshd_not_to_be_run keeps its service off"
    as_root install -D -m 644 /dev/null /etc/ssh/sshd_not_to_be_run
    packages openssh-server
}

# The browser test of the web page, and the checkers for its script.
web_tools() {
    local tools=${CARGO_HOME:-$HOME/.cargo} list=fuse-tests/web/package.json
    programs node:nodejs npm:npm
    if cmp -s "$list" "$tools/cellfs-web/installed.json"; then return; fi
    say "npm packages: installing them in $tools/cellfs-web"
    install -D -m 644 "$list" "$tools/cellfs-web/package.json"
    npm install --prefix "$tools/cellfs-web" --no-audit --no-fund --ignore-scripts --loglevel error
    mkdir -p "$tools/bin"
    ln -sfn "$tools/cellfs-web/node_modules/.bin/biome" "$tools/bin/cellfs-biome"
    cp "$list" "$tools/cellfs-web/installed.json"
}

if [ "${1-}" = --for-tests ]; then
    build_tools
    if has_apt; then
        packages "${to_test[@]}"
    else
        say "packages: the tests need what Debian calls ${to_test[*]}"
        programs promtool:prometheus nginx:nginx sshd:openssh-server
    fi
    command -v promtool >/dev/null || promtool_alone
    command -v nginx >/dev/null || nginx_alone
    [ -x /usr/sbin/sshd ] || sshd_without_service
    rust
    from_conda gitea 'gitea=1.25'
    from_conda ipfs 'kubo=0.40'
    web_tools
    for tool in pjdfstest@0.2.2 fsx@0.3.2 cargo-nextest@0.9.143; do
        if ! command -v "${tool%@*}" >/dev/null; then
            say "$tool: building it for $(id -un)"
            cargo install --locked --debug --quiet "$tool"
        fi
    done
    # Python clients for the tests of the HTTP API, and the checkers for the scripts.
    tools=${CARGO_HOME:-$HOME/.cargo}
    if [ ! -x "$tools/bin/openapi-python-client" ] || [ ! -x "$tools/cellfs-python/bin/mypy" ]; then
        say "Python clients: installing them in $tools/cellfs-python"
        python3 -m venv "$tools/cellfs-python"
        "$tools/cellfs-python/bin/pip" install --quiet openapi-python-client==0.29.1 requests==2.34.2 ruff==0.17.8 mypy==2.5.0
        mkdir -p "$tools/bin"
        ln -sfn "$tools/cellfs-python/bin/openapi-python-client" "$tools/bin/"
    fi
    exit
fi

build_tools
rust
say "building cellfs"
cargo build --release --locked
if [ "$(id -u)" = 0 ]; then to=${PREFIX:-/usr/local}/bin; else to=${PREFIX:-$HOME/.local}/bin; fi
install -D -m 755 "$(target_directory)/release/cellfs" "$to/cellfs"
if [ "$(id -u)" = 0 ] && [ -z "${PREFIX-}" ]; then
    # mount(8) looks for helpers with these names.
    ln -sfn "$to/cellfs" /sbin/mount.cellfs
    ln -sfn "$to/cellfs" /sbin/mount.fuse.cellfs
fi
say "installed $to/cellfs: $("$to/cellfs" version | head -n 1)"
case ":$PATH:" in *":$to:"*) ;; *) echo "add $to to PATH" ;; esac
