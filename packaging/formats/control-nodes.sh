#!/bin/sh
# Called by the scripts of the .deb and the .rpm.
#
#   control-nodes switch  after an installation: running nodes switch to the new program
#   control-nodes stop    before a removal: the services stop
#
# A node that cannot switch keeps running its old program. Restarting it would break open files,
# and failing would leave the package half installed, so the script only warns.
set -u
action=${1:?usage: control-nodes switch|stop}
# A switch waits up to 45 s for programs that wait for content.
limit=120

# manage USER ARGUMENT...: runs systemctl for that user's manager, or for the system's if USER is empty.
manage() {
    owner=$1
    shift
    if [ -z "$owner" ]; then
        timeout "$limit" systemctl "$@"
    else
        timeout "$limit" runuser -u "$owner" -- \
            env -i PATH=/usr/bin:/bin XDG_RUNTIME_DIR="/run/user/$(id -u "$owner")" systemctl --user "$@"
    fi </dev/null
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
    switch)
        manage "$1" daemon-reload
        [ "$(manage "$1" is-active cellfs.service)" = active ] || return 0
        manage "$1" reload cellfs.service || cat >&2 <<END
Warning: the cellfs service${1:+ of $1} did not switch to the new program.
\`journalctl$flag -u cellfs\` shows the cause. Fix it and run \`systemctl$flag reload cellfs\`,
or close all files in the folder and run \`systemctl$flag restart cellfs\`.
END
        ;;
    stop)
        manage "$1" disable --now cellfs.service ||
            echo "Warning: the cellfs service${1:+ of $1} did not stop. Run \`systemctl$flag stop cellfs\`." >&2
        ;;
    esac
}

# Switches root's node if /etc/fstab or a command started it from the replaced program.
switch_unmanaged_node() {
    pid=$(cat /var/lib/cellfs/lock 2>/dev/null) || return 0
    [ "$(readlink "/proc/$pid/exe")" = '/usr/bin/cellfs (deleted)' ] || return 0
    ! grep -q '/cellfs\.service$' "/proc/$pid/cgroup" || return 0
    timeout "$limit" /usr/bin/cellfs restart --state /var/lib/cellfs ||
        echo "Warning: the node did not switch to the new program. Fix the cause and run \`cellfs restart\`." >&2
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
[ "$action" != switch ] || switch_unmanaged_node
exit 0
