#!/usr/bin/env bash
# Runs the named benchmarks, by default files, large, derive and growth.
#
#   packaging/bench.sh [files] [large] [no-sha] [reader] [derive] [growth] [mount] [big] [http] [ignored]
#                      [gossip] [copies] [wan] [ssh] [cell] [scale] [ordered] [age] [limits] [ipfs] [tree]
#
# files   Replicates 5,000 files and small edits with cellfs, an rsync daemon with and without --fsync,
#         Unison and Syncthing, on loopback. A tool that is not available is skipped.
# large   Does the same with a 1 GiB file and a 4 KiB edit. Counts all loopback traffic, so nothing
#         else should use that device.
# no-sha  Repeats `large` as on an x86-64 processor without SHA instructions, for all tools.
# reader  Reads a remote 1 GiB file through the folder, by id, and after pinning.
# scale   Times edits in wide directories and beside a large copy, and HTTP writes beside etcd, and
#         measures the memory at rest with a million files. Needs root, and takes 6 minutes.
# tree    Times everyday work and git in the Linux source, and a large file, as ratios to the plain disk and
#         to rsync --fsync, and samples the peak of memory. Runs as root and as an ordinary user. Fails if a
#         step or a repack fails. Downloads and unpacks Debian's package linux-source-6.1. Needs root and
#         15 GB of disk. `benches/bench-tree.py --help` has further options.
# limits  Prints ratios to what cannot be beaten: a FUSE server that does no work, rsync, etcd and sshd. Runs
#         as root and as an ordinary user. Needs root, 25 GB of disk and 15 minutes.
# ordered Times compare-and-swap beside etcd, locks, and SQLite in an ordered directory. Needs root.
# ipfs    Times Kubo with its blocks in a cell, beside Kubo on the plain disk, and a read from four nodes. Needs root.
# derive  Merges changes to a tree of 100,000 files, and compares with git merge-tree.
# growth  Measures the disk space of 10,000 one-line edits, before and after cellfs node gc.
# age     Times everyday work in a cell with 5,000 and 50,000 commits, and with as many large files, and
#         samples the peak of memory while a node joins. Needs root. `benches/bench-age.py --help` has other
#         sizes, and a way to grow a cell over several runs.
# mount   Compares file system workloads on cellfs, ext4 and bindfs. Run by an ordinary user, it measures
#         a mount without passthrough.
# big     Creates a million files and a directory of 200,000 on two nodes. Takes minutes and
#         gigabytes of memory.
# http    Compares GET and PUT with nginx and its WebDAV module, and times the consistency levels.
# ssh     Compares a clone and SFTP with OpenSSH's sshd. Needs root.
# gossip  Compares the gossip library with chitchat and memberlist. Needs root, and takes 8 minutes.
# copies  Heals and rebalances copies, also beside SeaweedFS if `weed` is installed. Needs root and about
#         70 GB of disk; `benches/bench-copies.py --help` has smaller sizes and single parts.
# cell    Measures a cell of 200 nodes beside one of 20. Needs root, 16 GB of memory, 12 GB of disk and 15 minutes.
# ignored Times npm, cargo and venv in a directory that .cellfsignore keeps local, and on the disk.
# wan     Compares cellfs with Syncthing 2 and rsync on emulated slow links. Needs root, and takes over
#         an hour. Installs Syncthing 2 with micromamba if necessary, and downloads Django's sources
#         with pip. `benches/bench-wan.py --help` lists the rows, and docs/dev/benchmarks.md has the method.
#
# Method of `mount`: one ext4 image in memory backs all three file systems, so the disk has no
# effect. Without a loop device or 6 GiB of space, the benchmark uses a directory and says so. Each
# round measures the three in turn, so background load affects them alike; compare figures only
# within a row. A row shows ext4's best result, then the others as fractions of ext4's speed (best
# by best, and in brackets median by median), then the node's lowest processor time with commits.
# Input files are committed and synced before timing starts. "First" means a new process and a new
# mount, with the underlying disk still cached. For a large file, one byte is read beforehand, which
# makes the node unpack the file.
#
# Variable                 Default   Meaning
# CELLFS_TEST_FILES        5000      files: number of files
# CELLFS_TEST_TREE                   files, tree: directory to copy
# CELLFS_BENCH_SYNCTHING             files, large, wan: Syncthing program
# CELLFS_BENCH_FILE_MIB    1024      large, reader, http, tree: file size
# CELLFS_BENCH_FILES       100000    derive: files in the tree
# CELLFS_BENCH_EDITS       10000     growth: number of edits
# CELLFS_BENCH_MEMORY      /dev/shm  mount: directory for the image
# CELLFS_BENCH_ROUNDS      5         mount: rounds; tree: likewise, by default 3
# CELLFS_BENCH_ONLY                  mount: comma-separated prefixes of the rows to run; wan: their names;
#                                    tree: its parts, of files, git and large
# CELLFS_BENCH_USERS                 tree: comma-separated users, by default root and the caller of sudo, or nobody
# CELLFS_BENCH_BESIDE                files, large, scale, mount: another cellfs program to compare with
# CELLFS_BENCH_SMALL       5000      mount: number of 4 KiB files
# CELLFS_BENCH_LARGE_MIB   128       mount: size of the large file
# CELLFS_BENCH_RANDOM      10000     mount: pages accessed at random
# CELLFS_BENCH_TREE        4500      mount: files in the tree
# CELLFS_BENCH_THREADS     4         mount: mail threads
# CELLFS_BENCH_MAILS       50        mount: mails per thread
# CELLFS_BENCH_BIG_FILES   1000000   big: files in the volume
# CELLFS_BENCH_WIDE_FILES  200000    big: files in the wide directory
# CELLFS_BENCH_TOOLS                 wan: comma-separated tools to run, of cellfs, syncthing and rsync
# CELLFS_BENCH_SCALE       1         wan: factor for the size of the row `kills`
set -euo pipefail
cd "$(dirname "$0")/.."
# shellcheck source=packaging/common.sh
. packaging/common.sh

for argument in "$@"; do
    case $argument in
    files | large | no-sha | reader | derive | growth | mount | big | http | ignored) ;;
    gossip | copies | wan | ssh | cell | scale | ordered | age | limits | ipfs | tree) ;;
    *) help_or_refuse "$argument" ;;
    esac
done
what=" ${*:-files large derive growth} "
[[ $what =~ ^(\ (derive|gossip|ssh))+\ $ ]] || require_fuse
rust
target=$(target_directory)

wanted() { case "$what" in *" $1 "*) ;; *) return 1 ;; esac; }
machine() { echo "machine: $(nproc) cores, load $(cut -d' ' -f1-3 /proc/loadavg), kernel $(uname -r)"; }

rivals=$target/rivals

# `cargo bench` replaces the program in the target directory by one with the features of the tests.
program=$target/cellfs-measured
build_program() {
    cargo build --release --locked --quiet
    install "$target/release/cellfs" "$program"
}

# measure NAME: runs one function of benches/measurements on $program.
measure() {
    cargo bench --locked --quiet --bench measurements --no-run
    machine
    CELLFS_TEST_PROGRAM=$program cargo bench --locked --quiet --bench measurements -- --exact --nocapture "$1"
}

# get_test_tools NAME...
get_test_tools() {
    # shellcheck source=packaging/tools.sh
    . packaging/tools.sh
    local plan=()
    plan_tools "$@"
    confirm "${plan[@]}"
    install_missing_tools
}

# Unpacks Debian's packages instead of installing them, so that no service starts.
get_http_rivals() {
    local top=$target/http-rivals
    if [ ! -x "$top/usr/bin/wrk" ]; then
        confirm "nginx and wrk from Debian's packages, unpacked, in $top"
        unpack_packages "$top" nginx wrk libluajit-5.1-2
    fi
    PATH=$top/usr/sbin:$top/usr/bin:$PATH
    LD_LIBRARY_PATH=$(echo "$top"/usr/lib/*-linux-gnu)
    export LD_LIBRARY_PATH
}

# Debian 12 has only Syncthing 1. A rival that cannot be installed is left out.
get_conda_rivals() {
    if [ ! -x "$rivals/bin/etcd" ] && command -v micromamba >/dev/null; then
        confirm "Syncthing and etcd from conda-forge, in $rivals"
        conda_create "$rivals" syncthing=2 etcd >/dev/null || true
    fi
    PATH=$rivals/bin:$PATH
}

# Debian names the package with the program after its version. Without apt, Unison is left out.
get_unison() {
    local top=$target/unison package
    PATH=$PATH:$top/bin
    if has unison || ! has_apt; then return; fi
    package=$(apt-cache depends unison 2>/dev/null | sed -n 's/.*Depends: \(unison-[0-9.]*\)$/\1/p') || true
    [ -n "$package" ] || return 0
    confirm "Unison from Debian's package $package, unpacked, in $top"
    (unpack_packages "$top" "$package") || return 0
    mkdir -p "$top/bin"
    ln -sfn "$top/usr/bin/$package" "$top/bin/unison"
}

# get_linux_source DIR: the directory appears only when it is complete.
get_linux_source() {
    local package=linux-source-6.1 draft=$1.draft
    [ ! -d "$1" ] || return 0
    has_apt || die "This machine has no apt to download $package. Name another tree in CELLFS_TEST_TREE."
    confirm "the Linux source from Debian's package $package, unpacked, in $1"
    rm -rf "$draft"
    unpack_packages "$draft" "$package"
    tar -xJf "$draft/usr/src/$package.tar.xz" -C "$draft" --no-same-owner
    # Debian's version of this file ignores everything.
    rm "$draft/$package/.gitignore"
    mv "$draft/$package" "$1"
    rm -r "$draft"
}

if wanted tree; then
    options=(--large-mib "${CELLFS_BENCH_FILE_MIB:-1024}" --rounds "${CELLFS_BENCH_ROUNDS:-3}")
    IFS=, read -ra parts <<<"${CELLFS_BENCH_ONLY:-files,git,large}"
    IFS=, read -ra users <<<"${CELLFS_BENCH_USERS-}"
    [ ${#users[@]} = 0 ] || options+=(--users "${users[@]}")

    tree=${CELLFS_TEST_TREE:-$target/linux-source}
    [[ $tree = /* ]] || tree=$caller_directory/$tree
    if [ -z "${CELLFS_TEST_TREE-}" ] && [ "${parts[*]}" != large ]; then get_linux_source "$tree"; fi

    cargo build --release --locked --quiet
    machine
    benches/bench-tree.py "$target/release/cellfs" --tree "$tree" --parts "${parts[@]}" "${options[@]}"
fi

if wanted scale; then
    cargo build --release --locked --quiet
    get_http_rivals
    get_conda_rivals
    machine
    benches/bench-scale.py "$target/release/cellfs" --beside "${CELLFS_BENCH_BESIDE-}" --etcd "$(command -v etcd)"
fi

if wanted limits; then
    cargo build --release --locked --quiet -p cellfs-bench-floor
    # The script finds the routines for SHA instructions by their names.
    cargo build --release --locked --quiet --config 'profile.release.package.cellfs.strip="debuginfo"'
    plain=()
    if grep -qw sha_ni /proc/cpuinfo; then
        benches/without-sha.sh "$target/release/cellfs" "$target/cellfs-without-sha"
        plain=(--without-sha "$target/cellfs-without-sha")
    fi
    get_http_rivals
    get_conda_rivals
    get_test_tools sshd
    # An ordinary user cannot start the script that stands in front of an unpacked sshd.
    sshd=/usr/sbin/sshd
    [ -x "$sshd" ] || sshd=$test_tools/debian/usr/sbin/sshd
    machine
    benches/bench-limits.py "$target/release/cellfs" --floor "$target/release/floor" --etcd "$(command -v etcd)" \
        --user-sshd "$sshd" "${plain[@]}"
fi

if wanted ordered; then
    cargo build --release --locked --quiet
    get_conda_rivals
    machine
    benches/bench-ordered.py "$target/release/cellfs" --etcd "$(command -v etcd)"
fi

if wanted ipfs; then
    cargo build --release --locked --quiet
    get_test_tools ipfs
    machine
    ipfs=$(command -v ipfs)
    benches/bench-ipfs.py "$target/release/cellfs" --ipfs "$ipfs" --blocks 2048
    benches/bench-ipfs.py "$target/release/cellfs" --ipfs "$ipfs" --block-bytes 1024 --blocks 15000 200000
    benches/bench-sources.py "$target/release/cellfs"
fi

if wanted reader; then
    build_program
    measure bench::one_reader::a_large_file_for_one_reader
fi

if wanted http; then
    build_program
    get_http_rivals
    measure bench::http::beside_nginx
fi

if wanted files || wanted large; then
    build_program
    get_conda_rivals
    get_unison
    if wanted files; then measure bench::a_tree_beside_other_tools; fi
    if wanted large; then measure bench::large::a_large_file_beside_other_tools; fi
fi

if wanted no-sha; then
    get_conda_rivals
    get_unison
    # The script finds the routines by their names.
    cargo build --release --locked --quiet --config 'profile.release.package.cellfs.strip="debuginfo"'
    benches/without-sha.sh "$target/release/cellfs" "$target/cellfs-without-sha"
    # The first two variables affect Syncthing. rsync and Unison do not use SHA-256.
    STHASHING=standard GODEBUG=cpu.sha=off program=$target/cellfs-without-sha \
        measure bench::large::a_large_file_beside_other_tools
fi

for name in derive::beside_git_merge_tree growth::small_edits; do
    wanted "${name%%::*}" || continue
    build_program
    measure "$name"
done

if wanted mount; then
    build_program
    command -v bindfs >/dev/null || echo "bindfs is not installed (apt-get install bindfs): left out"
    measure mount::beside_ext4_and_bindfs
fi

if wanted ignored; then
    cargo build --release --locked --quiet
    machine
    benches/bench-ignored.sh "$target/release/cellfs"
fi

if wanted ssh; then
    cargo build --release --locked --quiet
    get_test_tools sshd
    machine
    benches/bench-ssh.sh "$target/release/cellfs"
fi

if wanted copies; then
    cargo build --release --locked --quiet
    machine
    benches/bench-copies.py "$target/release/cellfs"
fi

if wanted age; then
    cargo build --release --locked --quiet
    machine
    benches/bench-age.py "$target/release/cellfs"
fi

if wanted cell; then
    cargo build --release --locked --quiet
    machine
    benches/bench-large-cell.py "$target/release/cellfs"
fi

if wanted wan; then
    cargo build --release --locked --quiet
    tools=${CELLFS_BENCH_TOOLS:-cellfs,syncthing,rsync}

    get_conda_rivals
    syncthing=${CELLFS_BENCH_SYNCTHING:-syncthing}

    sources=$target/wan-sources/Django-5.1.4.tar.gz
    [ -f "$sources" ] || python3 -m pip download -q --no-deps --no-binary django -d "${sources%/*}" django==5.1.4

    machine
    benches/bench-wan.py "$target/release/cellfs" --sources "$sources" --syncthing "$syncthing" \
        --tools "$tools" --rows "${CELLFS_BENCH_ONLY-}" --scale "${CELLFS_BENCH_SCALE:-1}"
fi

if wanted gossip; then
    cargo build --release --locked --quiet --manifest-path benches/gossip-bench/Cargo.toml --target-dir "$target"
    machine
    unshare --net sh -c "ip link set lo up && exec \"\$0\"" "$target/release/gossip-bench"
fi

if wanted big; then
    build_program
    measure big::a_volume_of_a_million_files
fi
