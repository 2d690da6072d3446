#!/bin/bash
# Upgrades a running cell node by node under writes, with the commands that `cellfs node restart` prints.
# Checks that nothing is lost, and that the nodes converge. Needs root, jq and two programs.
# usage: rolling.sh OLD-CELLFS CELLFS, where the older program is release 0.4.0
set -eu
cd "$(dirname "$0")/../.."
# shellcheck source=packaging/common.sh
. packaging/common.sh
expect_operands 2 2 "$@"
require_fuse
cd "$caller_directory"

[ "${HAS_OWN_NETWORK-}" ] || HAS_OWN_NETWORK=1 exec unshare -nm bash "$0" "$@"
ip link set lo up
old=$(realpath "$1")
new=$(realpath "$2")
top=$(mktemp -d)
cd "$top"
# Root's named cells have their states below this directory.
mount -t tmpfs tmpfs /var/lib
odd="$top/it's a \$folder; too"
writers=()
on() { "$1" "${@:3}" --state "$top/s$2"; }
up() { on "$1" "$2" mount "$top/f$2" --listen "127.0.0.1:2874$2" --name "n$2" "${@:3}"; }
end() {
  touch stop
  for pid in "${writers[@]}"; do wait "$pid" || true; done
  for n in 1 2 3; do on "$new" $n node stop >/dev/null 2>&1 || umount -l "f$n" 2>/dev/null || true; done
  "$new" node stop --cell trip >/dev/null 2>&1 || true
  rm -rf --one-file-system "$top"
}
trap end EXIT
fail() { echo "wrong: $*" && exit 1; }
soon() {
  local limit=$((SECONDS + 120))
  until "$@"; do
    [ $SECONDS -lt $limit ] || fail "not within 120 s: $*"
    sleep 0.3
  done
}
agree() {
  for n in 1 2 3; do on "$1" $n status --json; done |
    jq -es 'map(.volumes[] | select(.name == "cell"))
      | length == 3 and (map(.heads) | unique | length) == 1 and all(.behind + .dirty == 0)' >/dev/null
}
# names NODE MEMBERS: the node's status asks for the upgrade of exactly these members.
names() {
  local status
  status=$(on "$new" "$1" status --json) || return
  [ "$(jq -r '.warnings[] | select(test("upgrade"; "i"))' <<<"$status" | grep -ow 'n[1-3]' | sort -u | xargs)" = "$2" ]
}
describe_files() { (cd "f$1/kept" && stat -c '%n %y %a' -- * && sha256sum -- *); }
# describe_node PROGRAM FLAG...: prints what a stop and a new start must keep.
describe_node() {
  "$1" status --json "${@:2}" | jq -c '[.node, .name, .listen, .mounts]'
  "$1" config --json "${@:2}" | jq -c '.settings[] | select(.key | IN("upload-rate", "keep", "checkout")) | [.key, .value]' | sort
  findmnt -rno TARGET,OPTIONS -t fuse.cellfs | grep -F "$top/" | sort
}
# refuses TEXT COMMAND...: leaves the command's output in $said.
refuses() {
  if said=$("${@:2}" 2>&1); then fail "not refused: ${*:2}"; fi
  grep -q "$1" <<<"$said" || fail "${*:2}: $said"
}

# upgrade FOLDER FLAG...: switches the node that the flags name, while a file in its folder is open.
upgrade() {
  local before process
  before=$(describe_node "$old" "${@:2}")
  process=$("$old" status --json "${@:2}" | jq .pid)
  refuses 'cellfs node restart' "$new" status "${@:2}"
  refuses 'keeps running' "$new" node restart "${@:2}"
  echo "$said"
  [ "$("$old" status --json "${@:2}" | jq .pid)" = "$process" ] || fail 'the refusal has ended the node'

  exec 3>"$1/open-in-$1"
  echo 'never closed' >&3
  # The folder is away for a moment, so its writer waits.
  (cd / && flock -o "$top/$1.turn" bash -ec "$(grep '^  ' <<<"$said")" >/dev/null 3>&-)
  exec 3>&-
  diff <(echo "$before") <(describe_node "$new" "${@:2}") || fail 'the node has changed'
  [ "$(cat "$1/open-in-$1")" = 'never closed' ] || fail 'the open file is lost'
  refuses 'another release' "$old" status "${@:2}"
}

"$old" mount trip --cell trip --listen 127.0.0.1:28744 >/dev/null
upgrade trip --cell trip

up "$old" 1 --upload-rate 50M >/dev/null
on "$old" 1 mount "$odd" --volume docs -o ro,noexec,level=all >/dev/null
echo 'checkout = "plain"' >n2.toml
up "$old" 2 --join "$(on "$old" 1 invite)" --config n2.toml >/dev/null
CELLFS_KEEP=pinned up "$old" 3 --join "$(on "$old" 1 invite)" >/dev/null

mkdir f1/kept
echo 0 >f1/kept/word
on "$old" 1 sync >/dev/null
on "$old" 2 node pause >/dev/null
for n in 1 2; do echo $n >f$n/kept/word; done
on "$old" 2 node resume >/dev/null
soon agree "$old"
kept=$(describe_files 1)
grep -q "word.conflict-" <<<"$kept" || fail "the old cell has no conflict: $kept"
git clone -q "$(on "$old" 1 volume url | tail -n 1)" clone

for n in 1 2 3; do
  (for ((i = 1; ; i++)); do
    [ ! -e stop ] || break
    flock "f$n.turn" sh -ec "echo $i >>f$n/log$n; echo $n $i >f$n/contested"
    echo "$i" >"count$n"
    sleep 0.2
  done) &
  writers+=($!)
done

upgrade f1 --state "$top/s1"
soon names 1 'n2 n3'
refuses 'another release' on "$old" 1 node restart
upgrade f2 --state "$top/s2"
soon names 1 n3
soon names 2 n3
upgrade f3 --state "$top/s3"
# From now on, a restart keeps the folders.
on "$new" 1 node restart
sleep 2
touch stop
for pid in "${writers[@]}"; do wait "$pid" || fail 'a write has failed'; done
writers=()
soon agree "$new"

for n in 1 2 3; do
  soon names $n ''
  soon diff -r -x .cellfs f1 "f$n"
  [ "$(describe_files $n)" = "$kept" ] || fail "the upgrade has changed files on n$n: $(describe_files $n)"
  seq "$(cat "count$n")" | cmp - "f1/log$n" || fail "writes of n$n are lost"
  report=$(git -C "s$n/volumes/cell/git" fsck --strict --no-dangling 2>&1) || fail "$report"
done
soon cmp -s f1/log3 plain/cell/log3
git -C clone pull -q --ff-only
echo "the upgrade converges, and keeps all $(cat f1/log[123] | wc -l) appended lines"
