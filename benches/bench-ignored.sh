#!/usr/bin/env bash
# Times three build tools in a directory that .cellfsignore keeps local, and on the plain disk below it.
# A tool that is not installed is skipped. npm and cargo download their packages before timing starts.
#
#   benches/bench-ignored.sh CELLFS [ROUNDS]
set -euo pipefail
cd "$(dirname "$0")/.."
# shellcheck source=packaging/common.sh
. packaging/common.sh
expect_operands 1 2 "$@"
cd "$caller_directory"
require_fuse

cellfs=$(realpath -e "$1")
rounds=${2:-3}
top=$(mktemp -d)
trap '"$cellfs" umount --all --state "$top/state" >/dev/null; rm -rf --one-file-system "$top"' EXIT
mkdir "$top/folder" "$top/plain"
"$cellfs" mount "$top/folder" --state "$top/state" --listen 127.0.0.1:0 >/dev/null
echo local >"$top/folder/.cellfsignore"
mkdir "$top/folder/local"

run_npm() { echo '{}' >package.json && npm install --silent --prefer-offline --no-audit express@4 typescript@5; }
run_python3() { python3 -m venv env; }
run_cargo() {
    cargo init --quiet --vcs none --name bench && echo 'serde_json = "1"' >>Cargo.toml
    cargo build --quiet --target-dir target
}

# Prints the milliseconds that a tool takes in a new directory below $2.
measure() {
    local dir start
    dir=$(mktemp -d -p "$2")
    start=$(date +%s%3N)
    (cd "$dir" && "run_$1" >&2) || return
    echo $(($(date +%s%3N) - start))
    rm -rf "$dir"
}

printf '%-8s %9s %9s %6s\n' tool 'disk ms' 'local ms' ratio
for tool in npm cargo python3; do
    command -v $tool >/dev/null || continue
    measure $tool "$top/plain" >/dev/null
    disk=() local=()
    for _ in $(seq "$rounds"); do
        disk+=("$(measure $tool "$top/plain")")
        local+=("$(measure $tool "$top/folder/local")")
    done
    best() { printf '%s\n' "$@" | sort -n | sed -n 1p; }
    awk -v tool=$tool -v disk="$(best "${disk[@]}")" -v local="$(best "${local[@]}")" \
        'BEGIN { printf "%-8s %9d %9d %6.2f\n", tool, disk, local, local / disk }'
done
