#!/usr/bin/env bash
# Times a clone and SFTP against a node's SSH server and against OpenSSH's sshd, with the same client.
# The two take turns, and the best time of each counts. Needs root, for a network namespace of its own.
#
#   benches/bench-ssh.sh CELLFS [MIB] [ROUNDS]
set -euo pipefail
cd "$(dirname "$0")/.."
# shellcheck source=packaging/common.sh
. packaging/common.sh
expect_operands 1 3 "$@"
cd "$caller_directory"
PATH=$test_tools/bin:$PATH:/usr/sbin
sshd=$(command -v sshd) || die 'This machine has no sshd. packaging/bench.sh ssh unpacks one, and runs this script.'

[ "${CELLFS_BENCH_NAMESPACE-}" ] || CELLFS_BENCH_NAMESPACE=1 exec unshare --net bash "$0" "$@"
ip link set lo up
cellfs=$(realpath -e "$1") mib=${2:-1024} rounds=${3:-3} top=$(mktemp -d)
export CELLFS_STATE=$top/state GIT_CONFIG_GLOBAL=/dev/null GIT_SSH_COMMAND="ssh -F $top/config" GIT_SSH_VARIANT=ssh
trap 'kill $(jobs -p); wait; rm -rf "$top"' EXIT
cd "$top"
ssh-keygen -q -t ed25519 -N '' -f key
cat >config <<END
Host cellfs
    Port 2201
Host sshd
    Port 2202
Host *
    HostName 127.0.0.1
    IdentityFile $top/key
    StrictHostKeyChecking no
    UserKnownHostsFile /dev/null
    LogLevel error
END
mkdir -p /run/sshd plain
"$sshd" -D -f /dev/null -h "$top/key" -p 2202 -o "AuthorizedKeysFile $top/key.pub" -o 'StrictModes no' \
    -o 'PidFile none' -o 'AcceptEnv GIT_PROTOCOL' -o 'Subsystem sftp internal-sftp' &
"$cellfs" serve -f --ssh-listen 127.0.0.1:2201 --ssh-key-file key.pub >log 2>&1 &
timeout 60 bash -c 'until grep -q "^git " log; do sleep 0.1; done'

# The repository has 4,000 files of 64 KiB that do not compress.
git init -q -b main source
head -c $((4000 * 65536)) /dev/urandom | split -b 65536 -a 4 - source/
git -C source add -A
git -C source -c user.name=Bench -c user.email=bench@example.invalid commit -q -m 'Add files'
git init -q --bare -b main plain/repo
mkdir plain/cell small
head -c $((500 * 4096)) /dev/urandom | split -b 4096 - small/
declare -A root=([cellfs]='' [sshd]="$top/plain")
for server in cellfs sshd; do git -C source push -q "$server:${root[$server]}/repo" main; done

batch() { sftp -q -F config -b - "$server" <<<"$1" >/dev/null; }
run_clone() { git clone -q --bare "$server:${root[$server]}/repo" result; }
run_upload() { batch "put large ${root[$server]}/cell/large$round"; }
run_upload_fsync() { batch "put -f large ${root[$server]}/cell/synced$round"; }
run_download() { batch "get ${root[$server]}/cell/large$round result"; }
run_small_upload() { batch "put -r small ${root[$server]}/cell/small$round"; }
run_small_download() { batch "get -r ${root[$server]}/cell/small$round result"; }

printf '%-15s %9s %9s %6s\n' work 'sshd ms' 'cellfs ms' ratio
for work in clone upload upload_fsync download small_upload small_download; do
    declare -A best=([cellfs]=999999999 [sshd]=999999999)
    for round in $(seq "$rounds"); do
        # The node would not store the same content twice.
        [[ $work != upload* ]] || head -c "${mib}M" /dev/urandom >large
        for server in sshd cellfs; do
            rm -rf result && sync
            start=$(date +%s%3N)
            "run_$work"
            took=$(($(date +%s%3N) - start))
            best[$server]=$((took < best[$server] ? took : best[$server]))
        done
    done
    awk -v work=$work -v rival="${best[sshd]}" -v own="${best[cellfs]}" \
        'BEGIN { printf "%-15s %9d %9d %6.2f\n", work, rival, own, rival / own }'
done
