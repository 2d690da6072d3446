#!/usr/bin/env bash
# Installs the test tools, builds once, and runs the tests. Needs root, because tests mount.
#
#   packaging/test.sh [FILTER...]         the everyday suite, or all tests that match
#   packaging/test.sh --full [FILTER...]  also the long fault sweeps and labs
#   packaging/test.sh --soak [FILTER...]  all tests at full size; takes hours
set -euo pipefail
cd "$(dirname "$0")/.."
export PATH="${CARGO_HOME:-$HOME/.cargo}/bin:$PATH"
# Personal git settings must not decide whether tests pass.
export GIT_CONFIG_GLOBAL=/dev/null GIT_CONFIG_NOSYSTEM=1

# shellcheck source=packaging/common.sh
. packaging/common.sh
die() { printf 'cannot run the tests: %s\n' "$*" >&2; exit 1; }

[ "$(id -u)" = 0 ] || die 'they mount file systems; run this command as root'
packaging/setup.sh --for-tests

[ -c /dev/fuse ] || modprobe fuse 2>/dev/null || mknod -m 666 /dev/fuse c 10 229
(exec 3<>/dev/fuse) 2>/dev/null || die '/dev/fuse cannot be opened; load the fuse module'
echo "$(nproc) cores, $(git --version), $(fusermount3 --version 2>&1)"

if [ "${1-}" = --soak ]; then
    shift
    seed=${CELLFS_TEST_SEED:-$((RANDOM << 15 | RANDOM))}
    echo "Repeat these choices with CELLFS_TEST_SEED=$seed"
    # docs/dev/testing.md describes these variables. A value in the environment wins.
    for size in KILLS=100 GC_EDITS=500 SWEEP=400 FAULTS=100 JOURNAL=20000 RACE_ROUNDS=3000 \
        HOUR_S=3600 FSX=334000 SQLITE=20 STRESS_S=20 MAPPED=24 LARGE_KILLS=100 LARGE_MIB=5120 \
        SPARSE_MIB=20480 GROW_S=600 PASSED=30 RESTARTS=50 PUSHES=10000 \
        ENTRIES=100000 LISTED=5000 VOLUME_FILES=1000000 SENT_FILES=10000 FILES=5000 EDITS=200 \
        CUT_FILES=500 GIT_FILES=200 GIT_ROUNDS=20 RECEIVER_KILLS=10 BESIDE=100 SAME_MIB=256 \
        GARBAGE=3000000 QUIET_S=60 STATS_S=10 SEEKS=30 FILM_S=20 SIM_FIXED=300 SIM_SEEDS=100000 SIM_NODES=1000 \
        VERSIONS=100 VERSION_MIB=100 EXPIRY_KILLS=16 CHECKOUT_SEEDS=2000 \
        WORK_MIB=512 WIDE_FILES=20000 REST_S=90 \
        REMOVALS=2000 IN_PLACE_SEEDS=300 HISTORY_EDITS=100000 PURGE_KILLS=60 \
        CELL_SEQUENCES=100 CELL_S=7200 CELL_SHRINK_S=900 CELL_LINK_SEQUENCES=24 \
        SIMULATED_SEQUENCES=2000 SIMULATED_REPLAYS=100 SIMULATED_SCENARIOS=50 \
        COPIES_SEEDS=10000 LEADER_S=300 ORDERED_S=3600 POWER_STRIDE=1 TIMEOUT_S=14000 \
        IPFS_MIB=1024 OBJECT_IDS=10000000 WORKING_TREES=200 REPAIRS=2000 DATABASE_SEQUENCES=50 \
        SFTP_SEQUENCES=1000 RESUME_MB=200 \
        {SEED,SIM_FIRST,COPIES_FIRST,PUSHES_SEED,ORDERED_SEED}="$seed"; do
        name=CELLFS_TEST_${size%=*}
        export "$name=${!name:-${size#*=}}"
    done
    for setting in {PROPTEST_RNG_SEED,CELLFS_SEED,CELLFS_SWARM_FIRST}="$seed" \
        CELLFS_HISTORIES=1000 CELLFS_SWARM_SEEDS=1000 CELLFS_POWER_EVERY=1; do
        name=${setting%=*}
        export "$name=${!name:-${setting#*=}}"
    done
    exec cargo nextest run --locked --workspace --release --profile soak --ignore-default-filter "$@"
fi

# .config/nextest.toml names the tests that the everyday suite leaves out.
selection=()
[ $# = 0 ] || selection=(--ignore-default-filter)
if [ "${1-}" = --full ]; then
    shift
    export CELLFS_TEST_CELL_SEQUENCES=${CELLFS_TEST_CELL_SEQUENCES:-3}
    export CELLFS_TEST_REMOVALS=${CELLFS_TEST_REMOVALS:-20}
fi

export PROPTEST_RNG_SEED=${PROPTEST_RNG_SEED:-1}
cargo test --locked --workspace --no-run
if [ $# = 0 ]; then
    cargo test --locked --workspace --doc
    # `cargo run` would select other features, and so compile the dependencies again.
    "$(target_directory)/debug/examples/udp_transport"
fi
cargo nextest run --locked --workspace "${selection[@]}" "$@"
