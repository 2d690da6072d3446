# shellcheck shell=bash disable=SC2016 # The machines' shells expand the variables.
# Upgrades a running cell of an earlier release by its Debian package under systemd, one machine after the other and
# under writes. The nodes cannot restart in place, so the test runs the commands that the package prints.
# shellcheck source=packaging/tests/machines.sh
. packaging/tests/machines.sh

# start_writer MACHINE: appends numbers to a file of the folder, and notes the last one that was acknowledged.
start_writer() {
    cat >"$work/$1/opt/writer" <<END
for i in \$(seq 100000); do
    [ ! -e /tmp/stop ] || exec touch /tmp/stopped
    flock /tmp/turn sh -ec "echo \$i >>/mnt/cell/log-$1"
    echo \$i >/tmp/count
    sleep 0.2
done
END
    on "$1" 'systemd-run -q sh -e /opt/writer'
    wait_until on "$1" 'test -s /tmp/count'
}

# printed_commands TEXT USER: prints the commands that the package's output has for the nodes of a user.
printed_commands() {
    awk -v user="$2" '/^Warning: the cellfs node of/ { is_wanted = $6 == user } is_wanted && /^  /' <<<"$1"
}

# upgrade MACHINE
upgrade() {
    local said
    offer "$1" 2
    follow "$1" 'Debian and Ubuntu'
    # apt runs the package's scripts on a terminal.
    said=${output//$'\r'/}
    sed -n '/^Warning/,$p' <<<"$said"
    expect_in 'did not switch' "$said"
    # The folder is away for a moment, so its writer waits.
    quietly "$1" "flock -o /tmp/turn bash -ec $(printf %q "$(printed_commands "$said" root)")"
    as_anna "$1" "$(printed_commands "$said" anna)" >/dev/null
    expect '' on "$1" 'set +e; readlink /proc/[0-9]*/exe | grep "cellfs (deleted)"; true'
}

asks_for_upgrade() { on "$1" 'cellfs status --json' | jq -e --arg name "$2" 'any(.warnings[]; test("upgrade"; "i") and test("\\b\($name)\\b"))'; }

step 'two machines run the earlier release: as services of root and of a user, and from a command'
boot one 10.0.0.1
boot two 10.0.0.2
for machine in one two; do
    offer "$machine" old
    follow "$machine" 'Debian and Ubuntu'
done
follow one 'The service of the packages' mounting.md
ticket=$(grep '^cellfs1' <<<"$output")
quietly one 'cellfs mount /srv/docs --volume docs && echo text >/srv/docs/f && loginctl enable-linger anna'
wait_until on one 'systemctl is-active user@1234'
as_anna one "$(section mounting.md 'A service for an ordinary user')" 2>/dev/null
as_anna one 'echo mine >~/cell/mine'
quietly two "cellfs mount /mnt/cell --join $ticket --upload-rate 10M"
as_anna two 'cellfs mount ~/trip --cell trip && echo mine >~/trip/mine' >/dev/null
start_writer one
start_writer two

step 'the first machine is upgraded, and names the second'
upgrade one
expect $'active\ntext' on one 'systemctl is-active cellfs && cat /srv/docs/f'
expect $'active\nmine' as_anna one 'systemctl --user is-active cellfs && cat ~/cell/mine'
wait_until asks_for_upgrade one two

step 'the second machine is upgraded, and both have every write'
upgrade two
expect mine as_anna two 'cat ~/trip/mine'
expect_in '10.0 MiB' "$(on two 'cellfs status')"
for machine in one two; do
    on "$machine" 'touch /tmp/stop'
    wait_until on "$machine" 'test -e /tmp/stopped'
    written=$(seq "$(on "$machine" 'cat /tmp/count')")
    for reader in one two; do wait_until prints "$written" on "$reader" "cat /mnt/cell/log-$machine"; done
done
