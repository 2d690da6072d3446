#!/bin/bash
# Makes earlier-purge.tar.gz: the state of a node of the second release that has purged a small file,
# and has an object with the same content.
# usage: make-earlier-purge.sh CELLFS-0.1.0 EMPTY-DIRECTORY
set -eu
cd "$(dirname "$0")/../.."
# shellcheck source=packaging/common.sh
. packaging/common.sh
expect_operands 2 2 "$@"
require_fuse
cd "$caller_directory"

cellfs=$(realpath "$1")
cd "$2"
mkdir folder
"$cellfs" mount folder --state state --listen 127.0.0.1:28721 --name n1 >/dev/null
trap '"$cellfs" umount --all --state state 2>/dev/null || true' EXIT

echo 'password=hunter2' >folder/password
"$cellfs" add folder/password --state state
echo 'another object' | "$cellfs" add - --state state
"$cellfs" sync --state state
"$cellfs" purge folder/password --yes --state state
"$cellfs" umount --all --state state
tar -czf earlier-purge.tar.gz --owner=0 --group=0 --exclude=hooks --exclude=./log --exclude=./tokens --exclude='*.sock' -C state .
