#!/usr/bin/env bash
# Installs the test tools, builds once, and runs the tests.
#
#   packaging/test.sh [FILTER...]         the everyday suite, or all tests whose names contain a filter
#   packaging/test.sh --full [FILTER...]  also the slow tests, with all repetitions; without a filter, it
#                                         ends with packaging/test-kernel.sh
#   packaging/test.sh --soak [FILTER...]  all tests at full size, in a release build; takes hours
#
# The everyday suite leaves its most costly tests to .ci/run; .config/nextest.toml names them.
# Arguments after -- go to `cargo nextest run`. At its end, the script lists the tests that this
# machine cannot run, with the reasons. If the variable CI is set, it refuses to leave out any
# but those that need Gitea, Kubo or a later kernel.
#
# The tests mount file systems, so they run as root. For an ordinary user, the script uses sudo for
# them and for apt, and for nothing else. `packaging/setup.sh --help` says where the tools go.
set -euo pipefail
cd "$(dirname "$0")/.."
# shellcheck source=packaging/common.sh
. packaging/common.sh

suite=everyday filters=() options=()
while [ $# != 0 ]; do
    case $1 in
    --full | --soak) suite=${1#--} ;;
    --)
        options=("${@:2}")
        break
        ;;
    -*) help_or_refuse "$1" ;;
    *) filters+=("$1") ;;
    esac
    shift
done
is_whole_suite() { [ ${#filters[@]} = 0 ]; }

require_fuse root
require_sudo 'The test suite'
check_rust
packaging/setup.sh --for-tests

# Questions come now, because nobody watches the end of a long run.
tries_old_kernel='' old_kernel_lack=''
if is_whole_suite && [ "$suite" = full ]; then
    if [ "$(uname -m)" = x86_64 ] && has_apt; then
        tries_old_kernel=yes
        packaging/test-kernel.sh --prepare
    else
        old_kernel_lack='packaging/test-kernel.sh: needs an x86-64 machine with apt'
    fi
fi
export PATH=$test_tools/bin:$PATH
# Personal git settings must not decide whether tests pass.
export GIT_CONFIG_GLOBAL=/dev/null GIT_CONFIG_NOSYSTEM=1
echo "$(nproc) cores, Linux $(uname -r), $(git --version), $(fusermount3 --version 2>&1)"

choose_soak_sizes() {
    local seed size setting name
    seed=${CELLFS_TEST_SEED:-$((RANDOM << 15 | RANDOM))}
    echo "Repeat these choices with CELLFS_TEST_SEED=$seed"
    # docs/dev/testing.md describes these variables. A value in the environment wins.
    for size in KILLS=100 GC_EDITS=500 SWEEP=400 FAULTS=100 JOURNAL=20000 RACE_ROUNDS=3000 \
        HOUR_S=3600 UNDOS=500 REMOVED_TREES=2000 FSX=334000 SQLITE=20 STRESS_S=20 MAPPED=24 LARGE_KILLS=100 LARGE_MIB=5120 \
        SPARSE_MIB=20480 GROW_S=600 PASSED=30 RESTARTS=50 PUSHES=10000 \
        ENTRIES=100000 LISTED=5000 VOLUME_FILES=1000000 SENT_FILES=10000 FILES=5000 EDITS=200 \
        CUT_FILES=500 GIT_FILES=200 GIT_ROUNDS=20 RECEIVER_KILLS=10 BESIDE=100 SAME_MIB=256 \
        GARBAGE=3000000 QUIET_S=60 STATS_S=10 SEEKS=30 FILM_S=20 MODEL_FIXED=300 MODEL_SEEDS=100000 MODEL_NODES=1000 \
        VERSIONS=100 VERSION_MIB=100 EXPIRY_KILLS=16 CHECKOUT_SEEDS=2000 \
        WORK_MIB=512 WIDE_FILES=20000 REST_S=90 \
        REMOVALS=2000 RANDOM_TREES=2000 IN_PLACE_SEEDS=300 HISTORY_EDITS=100000 PURGE_KILLS=60 \
        CELL_SEQUENCES=100 CELL_S=7200 CELL_SHRINK_S=900 CELL_LINK_SEQUENCES=24 \
        SIMULATED_SEQUENCES=2000 SIMULATED_REPLAYS=100 SIMULATED_SCENARIOS=50 \
        COPIES_SEEDS=10000 LEADER_S=300 ORDERED_S=3600 POWER_STRIDE=1 TIMEOUT_S=14000 \
        IPFS_MIB=1024 OBJECT_IDS=10000000 WORKING_TREES=200 REPAIRS=2000 DATABASE_SEQUENCES=50 \
        SFTP_SEQUENCES=1000 RESUME_MB=200 WAYS=100 WRITER_STEPS=1000000 WRITER_RUNS=3000 \
        STORE_SEQUENCES=30 STORE_SEEDS=2000 TENURE_SEEDS=5000 EXPOSURE_SEQUENCES=200 \
        {SEED,MODEL_FIRST,COPIES_FIRST,PUSHES_SEED,ORDERED_SEED,WRITER_SEED,EXPOSURE_SEED,STORE_SEED}="$seed"; do
        name=CELLFS_TEST_${size%=*}
        export "$name=${!name:-${size#*=}}"
    done
    for setting in {PROPTEST_RNG_SEED,CELLFS_SEED,CELLFS_SWARM_FIRST}="$seed" \
        CELLFS_HISTORIES=1000 CELLFS_SWARM_SEEDS=1000 CELLFS_POWER_EVERY=1; do
        name=${setting%=*}
        export "$name=${!name:-${setting#*=}}"
    done
}

build=(--locked --workspace)
case $suite in
everyday) is_whole_suite || export CELLFS_TEST_SLOW=1 ;;
full) export CELLFS_TEST_FULL=1 ;;
soak)
    export CELLFS_TEST_FULL=1 NEXTEST_PROFILE=soak
    build+=(--release)
    choose_soak_sizes
    ;;
esac
export PROPTEST_RNG_SEED=${PROPTEST_RNG_SEED:-1}

cargo test "${build[@]}" --no-run
if is_whole_suite && [ "$suite" != soak ]; then
    cargo test "${build[@]}" --doc
    # `cargo run` would select other features, and so compile the dependencies again.
    "$(target_directory)/debug/examples/udp_transport"
fi

# With these two files, nextest runs the finished programs, and root never starts the compiler.
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
cargo metadata --locked --no-deps --format-version 1 >"$scratch/cargo.json"
cargo nextest list "${build[@]}" --cargo-quiet --list-type binaries-only --message-format json >"$scratch/binaries.json"

# The list is made now, because sudo may ask for the password again after the tests.
python3 -c '
import json, sys
for binary in json.load(sys.stdin)["rust-binaries"].values():
    if binary["kind"] == "test" and binary["binary-id"].startswith("cellfs::"):
        print(binary["binary-path"])' <"$scratch/binaries.json" >"$scratch/programs"
while read -r program; do
    run_tests_as_root "$program" --unmet "${filters[@]}" </dev/null
done <"$scratch/programs" >"$scratch/unmet"
[ -z "$old_kernel_lack" ] || echo "$old_kernel_lack" >>"$scratch/unmet"

# Nobody reads the list in CI, where one missing program could switch off hundreds of tests.
optional='needs the program (gitea|ipfs)$|needs Linux |^packaging/test-kernel'
if [ -n "${CI-}" ] && grep -Ev "$optional" "$scratch/unmet"; then
    die 'CI must run the tests above, but this machine lacks what they need.'
fi

run_nextest() {
    run_tests_as_root cargo-nextest nextest run --cargo-metadata "$scratch/cargo.json" \
        --binaries-metadata "$scratch/binaries.json" "$@" "${filters[@]}" "${options[@]}"
}

status=0
if is_whole_suite && [ "$suite" = everyday ]; then
    run_nextest || status=$?
else
    # Unit tests have Rust's own runner, so the slow ones are marked with #[ignore]. A filter may match
    # tests of only one of the two runs, but must match some.
    no_tests_run=4 matched=''
    for selection in '' '--run-ignored only --filterset kind(lib)'; do
        read -ra words <<<"$selection"
        code=0
        run_nextest --ignore-default-filter --no-tests fail "${words[@]}" || code=$?
        if [ "$code" != "$no_tests_run" ]; then
            matched=yes
            [ "$code" = 0 ] || status=$code
        fi
    done
    [ -n "$matched" ] || status=$no_tests_run
fi
if [ -n "$tries_old_kernel" ]; then
    packaging/test-kernel.sh || status=$?
fi

if [ -s "$scratch/unmet" ]; then
    say 'These tests cannot run on this machine'
    cat "$scratch/unmet"
else
    say 'This machine has all that the selected tests need.'
fi
exit "$status"
