# shellcheck shell=bash
# Boots fresh Debian roots under systemd, on one bridge in the namespaces of a part.
# shellcheck source=packaging/tests/lab.sh
. packaging/tests/lab.sh

declare -A init_of=() nspawn_of=()

# on MACHINE COMMAND: runs a shell command as root.
on() {
    timeout 300 nsenter -t "${init_of[$1]}" -a env -i PATH="$PATH" HOME=/root DEBIAN_FRONTEND=noninteractive \
        bash -euo pipefail -c "cd /packages; $2"
}

# as_anna MACHINE COMMAND: runs a shell command as an ordinary user.
as_anna() {
    on "$1" "runuser -u anna -- env XDG_RUNTIME_DIR=/run/user/1234 bash -euo pipefail -c ${2@Q}"
}

# follow MACHINE HEADING [PAGE]: runs a section of the manual, by default of install.md. The output goes to $output.
follow() {
    local commands
    commands=$(section "${3:-install.md}" "$2")
    quietly "$1" "${commands//TICKET/${ticket-}}"
}
quietly() { output=$(on "$@" 2>&1) || fail "on $1: $2"$'\n'"$output"; }

show_logs() {
    local machine
    for machine in "${!init_of[@]}"; do
        printf '\n---- %s\n' "$machine"
        on "$machine" 'journalctl | grep cellfs | tail -n 40' || cat "$work/$machine.log"
    done
}

# Prints the process id of the systemd that this systemd-nspawn has started.
init_below() { pgrep -x -P "$1" systemd; }

# boot MACHINE ADDRESS
boot() {
    local root=$work/$1
    mkdir "$root" "$root/packages"
    tar -xf "$prepared/systemd.tar" -C "$root"
    echo "$1" >"$root/etc/hostname"
    echo 'APT::Get::Assume-Yes "true";' >"$root/etc/apt/apt.conf.d/yes"
    # The device of the machine that runs the test may be closed to ordinary users.
    echo 'c /dev/fuse 0666 root root - 10:229' >"$root/etc/tmpfiles.d/fuse.conf"
    power_on "$1" "$2"
    on "$1" 'apt-get update -qq && useradd -m -u 1234 anna'
}

# reboot_machine MACHINE ADDRESS
reboot_machine() {
    # The machine may end before the command does.
    on "$1" 'systemctl poweroff' || true
    wait "${nspawn_of[$1]}"
    find "/sys/fs/cgroup/$1" -mindepth 1 -depth -type d -delete
    rmdir "/sys/fs/cgroup/$1"
    wait_until expect_no_link "vb-$1"
    power_on "$1" "$2"
}
expect_no_link() { ! ip link show "$1" 2>/dev/null; }

# power_on MACHINE ADDRESS
power_on() {
    local root=$work/$1 nspawn
    mkdir "/sys/fs/cgroup/$1"
    (
        echo "$BASHPID" >"/sys/fs/cgroup/$1/cgroup.procs"
        SYSTEMD_NSPAWN_UNIFIED_HIERARCHY=1 exec systemd-nspawn --directory "$root" --boot --register=no --keep-unit \
            --network-bridge=machines --console=passive --resolv-conf=off --link-journal=no
    ) >"$work/$1.log" 2>&1 &
    nspawn=$!
    nspawn_of[$1]=$nspawn
    (wait_until init_below "$nspawn") || fail "$(cat "$work/$1.log")"
    init_of[$1]=$(init_below "$nspawn")
    nsenter -t "${init_of[$1]}" -n sh -c "ip address add $2/24 dev host0 && ip link set host0 up"
    wait_until on "$1" 'systemctl is-active multi-user.target'
}

# offer MACHINE REVISION: replaces the files in the machine's working directory.
offer() {
    rm -f "$work/$1"/packages/*
    cp "$prepared/packages-$2"/{cellfs[-_]*,SHA256SUMS} "$work/$1/packages"
}

ip link add machines type bridge
ip address add 10.0.0.254/24 dev machines
ip link set machines up
