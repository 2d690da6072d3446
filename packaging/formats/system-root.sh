# shellcheck shell=bash
# system-root.sh CONTENTS DIR: lays the files out as the .deb and the .rpm install them.
set -euo pipefail
contents=$1 root=$2

mkdir -p "$root"
cp -a "$contents" "$root/usr"
sed -i 's|/usr/local/bin/|/usr/bin/|' "$root"/usr/lib/systemd/*/cellfs.service
install -D -m 755 packaging/formats/control-nodes.sh "$root/usr/libexec/cellfs/control-nodes"
# The configuration may come to hold a ticket or a secret.
install -D -m 600 packaging/cellfs.toml "$root/etc/cellfs.toml"
