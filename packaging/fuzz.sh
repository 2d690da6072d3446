#!/usr/bin/env bash
# Installs cargo-fuzz, builds the fuzz targets, and runs them one after the other.
#
#   packaging/fuzz.sh                   every target, for ten minutes each
#   packaging/fuzz.sh TARGET [SECONDS]  one target, or `all`
#   packaging/fuzz.sh TARGET FILE       repeats the input of a finding
set -euo pipefail
cd "$(dirname "$0")/.."
# shellcheck source=packaging/common.sh
. packaging/common.sh
expect_operands 0 2 "$@"

mapfile -t targets < <(basename -s .rs fuzz/targets/*.rs)
selection=()
if [ "${1:-all}" != all ]; then
    [ -f "fuzz/targets/$1.rs" ] || die "There is no target $1. Choose all, or one of: ${targets[*]}"
    targets=("$1")
    selection=("$1")
fi
if [[ ${2:-600} =~ ^[1-9][0-9]*$ ]]; then
    seconds=${2:-600}
else
    finding=$(cd "$caller_directory" && realpath -- "$2")
    [ -f "$finding" ] || die "$2 is neither a number of seconds nor a file."
fi

# libFuzzer is written in C++.
check_rust
programs cc:gcc c++:g++ curl:curl
rust
# shellcheck source=packaging/tools.sh
. packaging/tools.sh
plan_tools cargo-fuzz
confirm_plan
install_missing_tools

# The targets use the same versions of the dependencies as the program.
cp Cargo.lock fuzz/Cargo.lock
build=$(target_directory)
# A sanitizer would need a nightly compiler. `--cfg fuzzing` would change the code of some dependencies.
cargo fuzz build --sanitizer none --no-cfg-fuzzing --codegen-units 16 --target-dir "$build" "${selection[@]}"
built=$build/$(rustc --print host-tuple)/release

failed=()
for target in "${targets[@]}"; do
    work=$build/fuzz/$target
    mkdir -p "$work"/{corpus,findings,tmp}
    say "fuzzing $target"
    inputs=("${finding:-$work/corpus}")
    TMPDIR=$work/tmp CELLFS_FUZZ_SEEDS=$work/corpus "$built/$target" -max_total_time="${seconds:-0}" \
        -max_len=4096 -timeout=10 -print_final_stats=1 -artifact_prefix="$work/findings/" "${inputs[@]}" ||
        failed+=("$work/findings")
    rm -rf "$work/tmp"
done
[ ${#failed[@]} = 0 ] || die "Some targets have failed. Their inputs are in: ${failed[*]}"
say "no findings in: ${targets[*]}"
