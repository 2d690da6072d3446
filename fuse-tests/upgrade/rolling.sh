#!/bin/bash
# Upgrades a cell with open conflicts node by node while all nodes write, and checks the result. Then
# checks that the older program is refused. Needs root, jq and two programs.
# usage: rolling.sh OLD-CELLFS CELLFS, where the older program is release 0.2.0 or 0.3.0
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
latest_rules=$("$new" version --json | jq .disk.merge)
top=$(mktemp -d)
cd "$top"
writers=()
on() { "$1" "${@:3}" --state "$top/s$2"; }
up() { mkdir -p "f$2" && on "$1" "$2" mount "$top/f$2" --listen "127.0.0.1:2874$2" --name "n$2" "${@:3}"; }
end() {
  touch stop
  for pid in "${writers[@]}"; do wait "$pid" || true; done
  for n in 1 2 3 4; do on "$new" $n umount --all >/dev/null 2>&1 || umount -l "f$n" 2>/dev/null || true; done
  rm -rf --one-file-system "$top"
}
trap end EXIT
fail() { echo "wrong: $*" && exit 1; }
soon() {
  local limit=$((SECONDS + 90))
  until "$@"; do
    [ $SECONDS -lt $limit ] || fail "not within 90 s: $*"
    sleep 0.3
  done
}
agree() {
  for n in 1 2 3; do on "$new" $n status --json; done |
    jq -es 'map(.volumes[0]) | length == 3 and (map(.heads) | unique | length) == 1 and all(.behind + .dirty == 0)' >/dev/null
}
# Prints the members that a status calls too old.
too_old() { jq -r '.warnings[] | select(test("too old"))' | grep -o 'n[1-3]' | sort | xargs; }
names() {
  local status
  status=$(on "$new" "$1" status --json) && [ "$(too_old <<<"$status")" = "$2" ]
}
has_switched() { [ "$(git -C "s$1/volumes/cell/git" show "$(on "$new" "$1" status --json | jq -r '.volumes[0].heads[0].id'):head" 2>/dev/null | od -An -tu1 -N1)" -eq "$latest_rules" ] 2>/dev/null; }
describe() { (cd "f$1/kept" && stat -c '%n %y %a' -- * && sha256sum -- *); }
save() {
  printf '// options\n{\n"a": %s,\n"m": 0,\n"b": %s\n}\n' "$3" "$4" >"f$1/$2/comment.json"
  printf '%s\n' "$3" m "$4" >"f$1/$2/text"
  echo "$3$4" >"f$1/$2/word"
  echo "MANIFEST-$3$4" | tee "f$1/$2/MANIFEST-$3$4" >"f$1/$2/CURRENT"
}
list_stores() { on "$new" "$1" conflicts --json | jq -r '.conflicts[] | select(.store) | .path'; }
diverge() {
  mkdir "f1/$2"
  save 1 "$2" 0 0
  on "$1" 1 sync >/dev/null
  on "$1" 2 node pause >/dev/null
  save 1 "$2" 1 0
  save 2 "$2" 0 2
  on "$1" 2 node resume >/dev/null
  soon agree
}
refuses() {
  local said
  if said=$("${@:2}" 2>&1); then fail "not refused: ${*:2}"; fi
  grep -q "$1" <<<"$said" || fail "${*:2}: $said"
  echo "refused: $said"
}

up "$old" 1 >/dev/null
for n in 2 3; do up "$old" $n --join "$(on "$old" 1 invite)" >/dev/null; done
echo '*.json merge=json' >f1/.gitattributes
diverge "$old" kept
before=$(describe 1)
view=$(on "$old" 1 status --json | jq -r '.volumes[0].view')
git clone -q "$(on "$old" 1 url | tail -n 1)" clone
grep -q "word.conflict-" <<<"$before" || fail "the old cell has no conflict: $before"
for n in 1 2 3; do
  (for ((i = 1; ; i++)); do
    [ ! -e stop ] || break
    echo "$i" >>"f$n/log$n"
    echo "$n $i" >"f$n/contested"
    echo "$i" >"count$n"
    sleep 0.2
  done) &
  writers+=($!)
done

on "$new" 1 node restart >/dev/null
soon names 1 'n2 n3'
# Before the switch, a node can go back.
on "$old" 1 node restart >/dev/null
on "$new" 1 node restart >/dev/null
on "$new" 2 node restart >/dev/null
soon names 1 n3
soon names 2 n3
sleep 3
! has_switched 1 || fail 'the cell has switched without n3'
cp -a s3 old-state
on "$new" 3 node restart >/dev/null
for n in 1 2 3; do soon has_switched $n; done
sleep 2
touch stop
for pid in "${writers[@]}"; do wait "$pid" || fail 'a write has failed'; done
writers=()
soon agree

for n in 1 2 3; do
  soon names $n ''
  soon diff -r -x .cellfs f1 "f$n"
  [ "$(describe $n)" = "$before" ] || fail "the switch has changed files on n$n: $(describe $n)"
  [ -z "$(list_stores $n)" ] || fail "a meeting from before the switch has an entry on n$n"
  seq "$(cat "count$n")" | cmp - "f1/log$n" || fail "writes of n$n are lost"
  report=$(git -C "s$n/volumes/cell/git" fsck --strict --no-dangling 2>&1) || fail "$report"
done
git -C clone pull -q --ff-only
git -C s1/volumes/cell/git cat-file -e "$view"
diverge "$new" later
[ "$(find f1/later -name 'comment*' | wc -l)" = 1 ] || fail 'the new rules do not apply'
[ "$(list_stores 3)" = later ] || fail 'a meeting after the switch has no entry'

refuses 'too old' on "$old" 1 node restart
refuses 'same release' up "$old" 4 --join "$(on "$new" 1 invite)"
on "$new" 3 umount --all >/dev/null
refuses 'later release' up "$old" 3
# A member that returns from a backup with the older program cannot connect.
rm -rf s3
mv old-state s3
up "$old" 3 >/dev/null
is_told() { on "$old" 3 status | grep 'same release'; }
soon is_told
soon names 1 n3
on "$new" 3 node restart >/dev/null
soon agree
echo 'the upgrade converges'
