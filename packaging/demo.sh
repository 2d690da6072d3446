#!/usr/bin/env bash
# Shows what cellfs does, with two nodes on this machine: a tree of files arrives, two offline edits
# merge, git pushes a change, and a deleted directory comes back.
#
#   packaging/demo.sh         stops the nodes at its end, and deletes their files
#   packaging/demo.sh --keep  leaves the two folders and the web page to play with
#
# The nodes listen on the loopback address only, and live in a temporary directory. A cell of your own
# is not touched. If no cellfs is on PATH, the script builds one in this clone. It first lists the
# packages that the build lacks, and asks before it installs them.
set -euo pipefail
cd "$(dirname "$0")/.."
# shellcheck source=packaging/common.sh
. packaging/common.sh

keep=''
for argument in "$@"; do
    case $argument in
    --keep) keep=yes ;;
    *) help_or_refuse "$argument" ;;
    esac
done

# Seconds after which a command or a wait counts as failed.
LIMIT=120
NODES=(desktop laptop)
declare -A process_of=()

# Sets $cellfs.
find_or_build_program() {
    if cellfs=$(command -v cellfs); then
        [[ $cellfs = /* ]] || cellfs=$PWD/$cellfs
        "$cellfs" node pause --help >/dev/null 2>&1 ||
            die "$cellfs is too old for this script. Take it off PATH, or replace it with packaging/setup.sh."
        programs git:git fusermount3:fuse3
        return
    fi
    plan_build
    confirm_plan
    build_tools
    rust
    say 'No cellfs is on PATH, so this script builds one. The first build takes several minutes.'
    # With the example, cargo selects the same features as for the tests, which then reuse this build.
    cargo build --locked --workspace --bin cellfs --example udp_transport
    cellfs=$(target_directory)/debug/cellfs
    is_built_here=yes
}

# The variables and files of the user would steer cellfs and git, perhaps to the user's own cell.
isolate_environment() {
    unset "${!CELLFS_@}" "${!GIT_@}" "${!XDG_@}" NOTIFY_SOCKET
    mkdir "$top/home"
    export HOME=$top/home GIT_CONFIG_NOSYSTEM=1 GIT_TERMINAL_PROMPT=0 no_proxy='*' NO_PROXY='*'
    git config --global user.name Demo
    git config --global user.email demo@example.invalid
    # The clone may belong to another user.
    git config --global safe.directory "$(pwd -P)"
}

is_mounted() { grep -qF "/${top##*/}/$1 " /proc/self/mounts; }
has_ended() { ! kill -0 "${process_of[$1]}" 2>/dev/null; }

stop_nodes() {
    local node deadline=$((SECONDS + 20))
    for node in "${!process_of[@]}"; do kill "${process_of[$node]}" 2>/dev/null || true; done
    for node in "${!process_of[@]}"; do
        until has_ended "$node" || [ "$SECONDS" -ge "$deadline" ]; do sleep 0.1; done
        has_ended "$node" || kill -KILL "${process_of[$node]}"
        if is_mounted "$node"; then fusermount3 -uz "$top/$node"; fi
    done
}

clean_up() {
    # A second Ctrl-C must not leave a folder mounted.
    trap '' INT TERM HUP PIPE
    cd /
    stop_nodes
    rm -rf --one-file-system "$top"
}

fail() {
    local node
    for node in "${!process_of[@]}"; do
        printf '\nThe end of the log of %s:\n' "$node"
        tail -n 15 "$top/$node.log"
    done >&2
    die $'\n'"The demonstration has FAILED: $*"
}

limited() { timeout --foreground --kill-after=5 "$LIMIT" "$@" </dev/null; }

# on NODE ARGUMENT...: runs a command of cellfs.
on() { limited "$cellfs" "${@:2}" --state "$top/$1.state"; }

# show NODE COMMAND: prints a command as if it was typed on that machine, and runs it.
show() {
    printf '%s$ %s\n' "$1" "$2"
    CELLFS_STATE=$top/$1.state PATH=$top/bin:$PATH limited bash -e -o pipefail -c "$2" ||
        fail "this command has failed on $1: $2"
}

# wait_until CLAIM COMMAND...: prints the claim as soon as the command confirms it.
wait_until() {
    local deadline=$((SECONDS + LIMIT)) node
    until "${@:2}" >"$top/check.log" 2>&1; do
        for node in "${!process_of[@]}"; do
            if has_ended "$node"; then fail "the node $node has ended."; fi
        done
        [ "$SECONDS" -lt "$deadline" ] || fail "this is still not true after $LIMIT s: $1
$(head "$top/check.log")"
        sleep 0.1
    done
    printf 'Checked: %s\n' "$1"
}

# has_text TEXT FILE...
has_text() {
    local file
    for file in "${@:2}"; do
        [ "$(limited cat "$file")" = "$1" ] || return
    done
}

is_same_tree() { limited diff --recursive --brief --no-dereference "$1" "$2"; }
is_ready() { is_mounted "$1" && on "$1" status; }

# start_node NAME FLAG...
start_node() {
    # In a session of its own, the node outlasts the terminal for --keep, and only this script stops it.
    setsid "$cellfs" mount "$top/$1" --foreground --state "$top/$1.state" --name "$1" \
        --listen 127.0.0.1:0 --mdns=false "${@:2}" </dev/null >"$top/$1.log" 2>&1 &
    process_of[$1]=$!
    disown
    wait_until "the node $1 has mounted the folder $1/." is_ready "$1"
}

copy_source() {
    mkdir "$top/source"
    if [ -e .git ]; then
        git archive HEAD | tar -x --no-same-owner -C "$top/source"
    else
        tar -c --exclude=./target . | tar -x --no-same-owner -C "$top/source"
    fi
}

show_start() {
    local ticket
    say "Two nodes stand in for two machines, in $top"
    start_node desktop
    ticket=$(on desktop invite) || fail 'the desktop has printed no ticket.'
    start_node laptop --join "$ticket"
}

show_tree() {
    say '1. A tree of files arrives: the files of this repository'
    show desktop 'cp -r source desktop/project'
    show desktop "cellfs sync --timeout ${LIMIT}s"
    wait_until "the laptop has all $(find source -type f | wc -l) files, and every byte is the same." \
        is_same_tree source laptop/project
}

show_merge() {
    say '2. Two offline edits of one file merge'
    show desktop "printf 'Monday: free\\nTuesday: free\\nWednesday: free\\n' > desktop/plan.txt"
    wait_until 'the laptop has the file.' \
        has_text $'Monday: free\nTuesday: free\nWednesday: free' laptop/plan.txt
    show laptop 'cellfs node pause'
    show laptop "sed -i 's/Monday: free/Monday: dentist/' laptop/plan.txt"
    show desktop "sed -i 's/Wednesday: free/Wednesday: cinema/' desktop/plan.txt"
    wait_until 'the laptop has only its own edit.' \
        has_text $'Monday: dentist\nTuesday: free\nWednesday: free' laptop/plan.txt
    wait_until 'the desktop has only its own edit.' \
        has_text $'Monday: free\nTuesday: free\nWednesday: cinema' desktop/plan.txt
    show laptop 'cellfs node resume'
    wait_until 'both folders have both edits.' \
        has_text $'Monday: dentist\nTuesday: free\nWednesday: cinema' {desktop,laptop}/plan.txt
    show desktop 'cat desktop/plan.txt'
}

show_push() {
    say '3. Every node is a git server, and a push changes the folders'
    # shellcheck disable=SC2016 # The shell of `show` expands it.
    show laptop 'git clone --quiet "$(cellfs volume url --write)" clone'
    show laptop "echo 'pushed by git' > clone/hello.txt"
    show laptop 'git -C clone add hello.txt'
    show laptop "git -C clone commit --quiet --message 'Say hello'"
    show laptop 'git -C clone push --quiet'
    wait_until 'both folders have the pushed file.' has_text 'pushed by git' {desktop,laptop}/hello.txt
}

show_restore() {
    say '4. A directory that one machine deletes comes back on the other'
    show desktop 'rm -r desktop/project/docs'
    wait_until 'the directory is gone on the laptop too.' test ! -e laptop/project/docs
    show laptop 'cellfs restore laptop/project/docs'
    wait_until 'the laptop has the whole tree again.' is_same_tree source laptop/project
    wait_until 'so has the desktop.' is_same_tree source desktop/project
}

hand_over() {
    local link node
    link=$(on desktop web --print) || fail 'the desktop has printed no link to its web page.'
    say 'The nodes keep running'
    printf 'The two folders:\n'
    printf '  %s\n' "$top"/{desktop,laptop}
    printf 'The web page of the desktop; the link works once, within 10 minutes:\n  %s\n' "$link"
    printf 'For a new link:\n  %q web --state %q\n' "$cellfs" "$top/desktop.state"
    printf 'Other commands take --state too:\n  %q status --state %q\n' "$cellfs" "$top/laptop.state"
    printf 'To stop the nodes and delete their files:\n'
    for node in "${NODES[@]}"; do printf '  %q node stop --state %q\n' "$cellfs" "$top/$node.state"; done
    printf '  rm -rf %q\n' "$top"
}

require_fuse
is_built_here=''
find_or_build_program
say "This is $("$cellfs" --version), from $cellfs"

top=$(realpath "$(mktemp -d -t cellfs-demo.XXXXXX)")
trap clean_up EXIT
trap 'exit 130' INT TERM HUP PIPE
isolate_environment
copy_source
cd "$top"
mkdir bin
ln -s "$cellfs" bin/cellfs

show_start
show_tree
show_merge
show_push
show_restore

if [ -n "$keep" ]; then
    hand_over
    trap - EXIT
else
    clean_up
    trap - EXIT
    say 'The nodes have stopped, and their files are deleted. With --keep, they stay for you to play with.'
fi
[ -z "$is_built_here" ] ||
    echo 'This was a build for development, and it is not installed. packaging/setup.sh installs the optimized cellfs.'
