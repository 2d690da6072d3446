#!/bin/bash
# Makes first-release.tar.gz: the state of a node of the first release with three versions of a large
# file, content stored by id, and a second member.
# usage: make-first-release.sh CELLFS-0.1.0 EMPTY-DIRECTORY
set -eu
cd "$(dirname "$0")/../.."
# shellcheck source=packaging/common.sh
. packaging/common.sh
expect_operands 2 2 "$@"
require_fuse
cd "$caller_directory"

cellfs=$(realpath "$1")
cd "$2"
up() { mkdir -p "f$1" && "$cellfs" mount "f$1" --state "s$1" --listen "127.0.0.1:2872$1" --name "n$1" "${@:2}" >/dev/null; }
down() { "$cellfs" umount --all --state "s$1"; }
trap 'down 1 2>/dev/null || true; down 2 2>/dev/null || true' EXIT

up 1
up 2 --join "$("$cellfs" invite --state s1)"
echo '*.bin large=1K' >f1/.gitattributes
for word in one two three; do
  sleep 1
  for _ in $(seq 1000); do echo $word; done >version
  dd if=version of=f1/file.bin bs=1M status=none
done
echo 'stored by id' | "$cellfs" add - --state s1
sleep 2
down 2
down 1
tar -czf first-release.tar.gz --owner=0 --group=0 --exclude=hooks --exclude=./log --exclude=./tokens --exclude='*.sock' -C s1 .
