# shellcheck shell=bash
# tar.sh CONTENTS SCRATCH OUT: builds the archive. Its one directory is laid out as /usr/local.
set -euo pipefail
contents=$1 scratch=$2 out=$3
name=cellfs-$VERSION-linux-$ARCH

mkdir "$scratch"
cp -al "$contents" "$scratch/$name"
tar -c -C "$scratch" --sort=name --owner=0 --group=0 --numeric-owner --mtime="@$SOURCE_DATE_EPOCH" "$name" |
    gzip -n >"$out/$name.tar.gz"
