#!/bin/sh
# Called by the scripts of the .deb and the .rpm.
#
#   control-nodes switch  after an installation: running nodes switch to the new program
#   control-nodes stop    before a removal: the services stop
#
# A node that cannot switch keeps running its old program. Restarting it would break open files,
# and failing would leave the package half installed, so the script only warns, and prints the
# commands that finish the upgrade.
set -u
action=${1:?usage: control-nodes switch|stop}
# A switch waits up to 45 s for programs that wait for content.
limit=120

# run_as USER COMMAND...
run_as() {
    owner=$1
    shift
    timeout "$limit" runuser -u "$owner" -- env -i PATH=/usr/bin:/bin \
        HOME="$(getent passwd "$owner" | cut -d : -f 6)" XDG_RUNTIME_DIR="/run/user/$(id -u "$owner")" "$@" </dev/null
}

# manage USER ARGUMENT...: runs systemctl for that user's manager, or for the system's if USER is empty.
manage() {
    owner=$1
    shift
    if [ -z "$owner" ]; then
        timeout "$limit" systemctl "$@" </dev/null
    else
        run_as "$owner" systemctl --user "$@"
    fi
}

# A unit of the same name in another directory belongs to another installation.
is_packaged() {
    case $(manage "$1" show --value --property FragmentPath cellfs.service) in
    /usr/lib/systemd/* | /lib/systemd/*) return 0 ;;
    esac
    return 1
}

control_service() {
    flag=${1:+ --user}
    is_packaged "$1" || return 0
    case $action in
    switch) manage "$1" daemon-reload ;;
    stop)
        manage "$1" disable --now cellfs.service ||
            echo "Warning: the cellfs service${1:+ of $1} did not stop. Run \`systemctl$flag stop cellfs\`." >&2
        ;;
    esac
}

# switch_node USER STATE
switch_node() {
    said=$(run_as "$1" /usr/bin/cellfs node restart --state "$2" 2>&1) && return
    # A user's node must not control root's terminal.
    printf 'Warning: the cellfs node of %s in %s did not switch to the new program.\n%s\n' "$1" "$2" "$said" |
        tr -d '\000-\011\013-\037' >&2
}

# Switches each node that runs the replaced program, whoever has started it. A node has its state's lock open.
switch_nodes() {
    for process in /proc/[0-9]*; do
        [ "$(readlink "$process/exe")" = '/usr/bin/cellfs (deleted)' ] || continue
        # A container has another root, and so another program.
        [ "$(stat -Lc %d:%i "$process/root")" = "$(stat -c %d:%i /)" ] || continue
        user=$(id -nu "$(awk '/^Uid:/ { print $2 }' "$process/status")") || continue
        find "$process/fd" -lname '*/lock' -printf '%l\n' 2>/dev/null | while read -r lock; do
            [ ! -S "${lock%/lock}/control.sock" ] || switch_node "$user" "${lock%/lock}"
        done
    done
}

# On Debian, the administrator can forbid packages to control services. 104 means that no rule applies.
is_permitted() {
    [ -x /usr/sbin/policy-rc.d ] || return 0
    /usr/sbin/policy-rc.d cellfs.service "$([ "$action" = switch ] && echo reload || echo stop)"
    case $? in 0 | 104) return 0 ;; esac
    echo "policy-rc.d forbids it, so running cellfs nodes do not $action." >&2
    return 1
}

is_permitted || exit 0
if [ -d /run/systemd/system ]; then
    control_service ''
    for uid in $(systemctl list-units --plain --no-legend --state=running 'user@*.service' |
        sed -n 's/^user@\([0-9]*\)\.service.*/\1/p'); do
        user=$(id -nu "$uid") && control_service "$user"
    done
fi
[ "$action" != switch ] || switch_nodes
exit 0
