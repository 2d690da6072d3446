#!/bin/bash
# Makes release-0.2.0.tar.gz: the states of two nodes with a conflict that later merge rules would
# merge, and with two merged files, one of which later rules would refuse.
# usage: make-release-0.2.0.sh CELLFS-0.2.0 EMPTY-DIRECTORY
set -eu
cd "$(dirname "$0")/../.."
# shellcheck source=packaging/common.sh
. packaging/common.sh
expect_operands 2 2 "$@"
require_fuse
cd "$caller_directory"

cellfs=$(realpath "$1")
cd "$2"
on() { "$cellfs" "${@:2}" --state "n$1.state" >/dev/null; }
up() { mkdir -p "f$1" && on "$1" mount "f$1" --listen "127.0.0.1:2873$1" --name "n$1" "${@:2}"; }
trap 'on 1 umount --all 2>/dev/null || true; on 2 umount --all 2>/dev/null || true' EXIT
save() {
  printf '// options\n{\n"a": %s,\n"m": 0,\n"b": %s\n}\n' "$2" "$3" >"f$1/comment.json"
  printf '%s\n' "$2" m "$3" >"f$1/text"
  echo "$4" >"f$1/list.json"
}

up 1
up 2 --join "$("$cellfs" invite --state n1.state)"
echo '*.json merge=json' >f1/.gitattributes
save 1 0 0 '[{"name": "Anna", "admin": false}, {"name": "Ben", "admin": false}]'
on 1 sync
on 2 node pause
save 1 1 0 '[{"name": "Ben", "admin": false}, {"name": "Cleo", "admin": false}]'
save 2 0 2 '[{"name": "Anna", "admin": true}, {"name": "Ben", "admin": false}]'
sleep 2
on 2 node resume
on 1 sync --timeout 60s
on 2 sync --timeout 60s
"$cellfs" status --json --state n1.state | jq -j '.volumes[0].view' >view
on 2 umount --all
on 1 umount --all
tar -czf release-0.2.0.tar.gz --owner=0 --group=0 --exclude=hooks --exclude=git-door --exclude='*.state/log' \
  --exclude=tokens --exclude=remembered.toml --exclude='*.sock' n1.state n2.state view
