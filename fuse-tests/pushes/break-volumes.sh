#!/bin/bash
# Makes broken-volumes.tar.gz: volumes of two nodes, each broken by a push to the first release.
# usage: break-volumes.sh CELLFS-0.1.0 EMPTY-DIRECTORY
set -eu
cd "$(dirname "$0")/../.."
# shellcheck source=packaging/common.sh
. packaging/common.sh
expect_operands 2 2 "$@"
require_fuse
cd "$caller_directory"

cellfs=$(realpath "$1")
cd "$2"
export GIT_CONFIG_GLOBAL=/dev/null GIT_AUTHOR_NAME=A GIT_AUTHOR_EMAIL=a@example.invalid
export GIT_COMMITTER_NAME=A GIT_COMMITTER_EMAIL=a@example.invalid
up() { mkdir -p "f$1" && "$cellfs" mount "f$1" --state "s$1" --listen "127.0.0.1:2871$1" --name "n$1" "${@:2}" >/dev/null; }
down() { "$cellfs" umount --all --state "s$1"; }
push() { git -C work push -q "$("$cellfs" volume url --write --state "s$1" --volume "$2")" "${@:3}"; }
commit() { echo "$1" >"work/$1" && git -C work add -A && git -C work commit -qm "$1"; }
trap 'down 1 2>/dev/null || true; down 2 2>/dev/null || true' EXIT

git init -q -b main work
commit a
up 1
up 2 --join "$("$cellfs" invite --state s1)"
for volume in cell nested long deleted tags odd; do push 1 $volume main; done
sleep 5

down 2
git -C work tag -a -m one v1
push 1 tags v1
down 1
up 2
git -C work tag -f -a -m two v1
push 2 tags v1
up 1

push 1 nested main:refs/heads/f
push 1 nested main:refs/heads/f/x
push 1 long "main:refs/heads/$(printf 'x%.0s' {1..300})"
push 1 deleted main:refs/heads/fix/one
sleep 8
push 1 deleted :fix/one
push 1 deleted main:refs/heads/fix
push 1 master main:refs/heads/master
author='A <a@b> 1234567890 +05:30'
odd=$(printf 'tree %s\nauthor %s\ncommitter %s\n' "$(git -C work write-tree)" "$author" "$author" |
  git -C work hash-object -t commit -w --literally --stdin)
push 1 odd "$odd:refs/heads/old"

# The volume `cell` is sound. Its last push was merged with a folder write.
echo local >f1/local
commit secret
push 1 cell main
sleep 8
down 1
down 2
tar -czf broken-volumes.tar.gz --owner=0 --group=0 --exclude=hooks --exclude=notices s1/volumes s2/volumes
if up 1 || up 2; then echo "a node still starts" && exit 1; fi
