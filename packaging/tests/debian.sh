# shellcheck shell=bash disable=SC2016 # The machines' shells expand the variables.
# Takes the packages through their life under real systemd, with the commands of install.md and mounting.md
# in docs/operators.
# shellcheck source=packaging/tests/machines.sh
. packaging/tests/machines.sh

main_process() { on "$1" 'systemctl show --value -p MainPID cellfs'; }
user_process() { as_anna "$1" 'systemctl --user show --value -p MainPID cellfs'; }
# The link ends in "(deleted)" while a process runs a program that was replaced.
program_of() { on "$1" "readlink /proc/$2/exe"; }

# hold_open MACHINE USER FILE: a process writes a line to the file, and a second when `release` asks.
hold_open() {
    on "$1" "rm -f /tmp/held-$2 /tmp/release-$2
        systemd-run -q --uid $2 sh -ec 'exec 3>$3; echo before >&3; touch /tmp/held-$2
            until [ -e /tmp/release-$2 ]; do sleep 0.1; done; echo after >&3'"
    wait_until on "$1" "test -e /tmp/held-$2"
}
release() {
    on "$1" "touch /tmp/release-$2"
    wait_until prints $'before\nafter' on "$1" "runuser -u $2 cat $3"
}

expect_no_ticket_in_journal() {
    local journal
    journal=$(on "$1" 'journalctl --sync && journalctl -u cellfs')
    expect_failure grep -E 'cellfs1[a-z0-9]{20}' <<<"$journal"
}

test_installation() {
    local machine
    step 'two fresh Debian machines boot, and install the package with its dependencies'
    boot one 10.0.0.1
    boot two 10.0.0.2
    for machine in one two; do
        expect '' on "$machine" 'type -p git fusermount3 || true'
        offer "$machine" 1
        follow "$machine" 'Debian and Ubuntu'
        expect '' on "$machine" 'type -p cc gcc rustc cargo || true'
        expect inactive on "$machine" 'systemctl is-active cellfs || true'
    done

    step 'the service starts'
    follow one 'The service of the packages' mounting.md
    ticket=$(grep '^cellfs1' <<<"$output")
    on one 'echo hello >/mnt/cell/hello'
    expect_no_ticket_in_journal one
}

# Runs before the second machine joins, because any member may run a mirror.
test_mirror() {
    step 'a mirror pushes over SSH'
    install -D -m 600 ~/.ssh/id_ed25519 "$work/one/root/.ssh/id_ed25519"
    quietly one "cellfs serve --state /root/server --listen 127.0.0.1:0 --ssh-listen 127.0.0.1:2222 --ssh-key '$(cat ~/.ssh/id_ed25519.pub)'"
    quietly one 'echo "[127.0.0.1]:2222 $(cellfs ssh host-key --state /root/server)" >~/.ssh/known_hosts
        cellfs volume create copy --state /root/server
        cellfs mirror add ssh://git@127.0.0.1:2222/copy --push'
    wait_until prints hello on one 'rm -rf /root/copy && git clone -q ssh://git@127.0.0.1:2222/copy /root/copy && cat /root/copy/hello'
    quietly one 'cellfs mirror remove ssh://git@127.0.0.1:2222/copy && cellfs umount --all --state /root/server'
}

test_join() {
    step 'the second machine joins'
    follow two 'Join a second machine' mounting.md
    wait_until prints hello on two 'cat /mnt/cell/hello'
}

write_requests() {
    on one 'curl -sf http://127.0.0.1:3838/metrics' | awk '/^cellfs_fuse_request.*_count.*"write"/ { print $2 }'
}

test_folder() {
    local dir before
    step 'an ordinary user works in replicated and in local paths'
    on one 'echo node_modules/ >/mnt/cell/.cellfsignore && install -d -o anna -g anna /mnt/cell/app'
    for dir in src node_modules; do
        expect $'2750 anna 4 1000000000\na\nb' as_anna one "mkdir -m 700 /mnt/cell/app/$dir; cd /mnt/cell/app/$dir
            echo a >f; echo b >>f; flock f true; ln f hard; ln -s g soft; mkfifo fifo; mkdir -p d/e; rm -r d hard fifo
            mv f g; chmod 2750 g; touch -d @1000000000 g; sync g; stat -c '%a %U %s %Y' g; cat soft"
        on one "cd /mnt/cell/app/$dir && mknod device c 1 5 && mknod disk b 7 0 && chown anna device && rm device disk"
    done
    expect app/node_modules on one 'cellfs volume ignore'
    wait_until prints $'a\nb' on two 'cat /mnt/cell/app/src/soft'
    expect src on two 'ls /mnt/cell/app'

    step "a remote change raises events for that user, in the user's private directory"
    on one 'systemd-run -q --uid anna -u watcher sh -c "exec inotifywait -m --format %e:%f /mnt/cell/app/src >/tmp/events 2>&1"'
    wait_until on one 'grep established /tmp/events'
    on two 'echo new >/mnt/cell/app/src/remote'
    wait_until on one 'grep CREATE:remote /tmp/events && grep CLOSE_WRITE,CLOSE:remote /tmp/events'
    on two 'rm /mnt/cell/app/src/remote'
    wait_until on one 'grep DELETE:remote /tmp/events'
    on one 'systemctl stop watcher'

    step "that user's writes to a large file bypass the node"
    as_anna one 'head -c 3M /dev/urandom >/mnt/cell/app/large'
    on one 'cellfs sync --level all' >/dev/null
    before=$(write_requests)
    [ "$before" -gt 0 ] || fail 'the metrics do not count writes'
    as_anna one 'echo appended >>/mnt/cell/app/large'
    expect "$before" write_requests
    wait_until prints "$(on one 'sha256sum /mnt/cell/app/large')" on two 'sha256sum /mnt/cell/app/large'
}

test_settings() {
    local process
    step 'a reload starts SSH on port 22, a checkout, and a check in Node.js'
    cat >"$work/one/etc/check.js" <<'END'
const write = JSON.parse(require("fs").readFileSync(0, "utf8"));
if (write.volume === "forbidden") {
  console.error("refused by Node.js");
  process.exit(1);
}
END
    cat >>"$work/one/etc/cellfs.toml" <<END
ssh-listen = ":22"
ssh-key = "$(cat ~/.ssh/id_ed25519.pub)"
ssh-socket = "/var/lib/cellfs-ssh/socket"
checkout = "/srv/files"
before-accept = "node /etc/check.js"
END
    process=$(main_process one)
    on one 'install -d -g anna -m 750 /var/lib/cellfs-ssh && systemctl reload cellfs'
    expect "$process" main_process one
    git init -q -b main "$work/project"
    echo pushed >"$work/project/f"
    git -C "$work/project" add f
    git -C "$work/project" commit -q -m 'Add a file'
    git -C "$work/project" push -q git@10.0.0.1:project main
    expect_in 'refused by Node.js' "$(git -C "$work/project" push git@10.0.0.1:forbidden main 2>&1)"
    wait_until prints pushed as_anna one 'cat /srv/files/project/f'
    expect_in "$(cut -d ' ' -f 2 ~/.ssh/id_ed25519.pub)" "$(as_anna one 'cellfs ssh authorized-keys /var/lib/cellfs-ssh/socket')"
    sftp -q -b - git@10.0.0.1 <<<"put $work/project/f cell/uploaded" >/dev/null
    wait_until prints pushed on two 'cat /mnt/cell/uploaded'

    step 'the service returns after a kill'
    on one 'systemctl kill --kill-who=main -s KILL cellfs'
    wait_until on one "[ \$(systemctl show --value -p MainPID cellfs) != $process ] && systemctl is-active cellfs"
    expect hello on one 'cat /mnt/cell/hello'
}

test_user_service() {
    step 'an ordinary user starts a service'
    on one 'loginctl enable-linger anna'
    wait_until on one 'systemctl is-active user@1234'
    as_anna one "$(section mounting.md 'A service for an ordinary user')" 2>/dev/null
    expect mine as_anna one 'echo mine >~/cell/mine && cat ~/cell/mine'
    expect fuse.cellfs on one 'findmnt -n -o FSTYPE /home/anna/cell'
}

test_upgrade() {
    local system user process
    step 'an upgrade switches both services, and open files stay open'
    system=$(main_process one) user=$(user_process one)
    hold_open one root /mnt/cell/held
    hold_open one anna /home/anna/cell/held
    offer one 2
    follow one 'Debian and Ubuntu'
    expect_not_in Warning "$output"
    for process in "$system" "$user"; do expect /usr/bin/cellfs program_of one "$process"; done
    release one root /mnt/cell/held
    release one anna /home/anna/cell/held
    wait_until prints $'before\nafter' on two 'cat /mnt/cell/held'
    on one 'grep -q ^ssh-listen /etc/cellfs.toml'

    step 'if the switch fails, the upgrade warns and the old node goes on'
    process=$(main_process two)
    hold_open two root /mnt/cell/held-two
    on two 'echo "mistake = 1" >>/etc/cellfs.toml'
    offer two 2
    follow two 'Debian and Ubuntu'
    expect_in 'did not switch' "$output"
    expect_in 'unknown key `mistake`' "$output"
    expect '/usr/bin/cellfs (deleted)' program_of two "$process"
    on two 'sed -i /^mistake/d /etc/cellfs.toml && systemctl reload cellfs'
    expect /usr/bin/cellfs program_of two "$process"
    release two root /mnt/cell/held-two

    step 'an upgrade switches a node that /etc/fstab started, and starts no service'
    quietly two 'systemctl stop cellfs
        echo "cell /mnt/cell cellfs config=/etc/cellfs.toml,noauto 0 0" >/etc/fstab && mount /mnt/cell'
    process=$(on two 'cellfs status --json' | jq .pid)
    hold_open two root /mnt/cell/held-fstab
    quietly two 'apt reinstall ./cellfs_*.deb'
    expect /usr/bin/cellfs program_of two "$process"
    release two root /mnt/cell/held-fstab
    expect inactive on two 'systemctl is-active cellfs || true'
    quietly two 'cellfs umount --all && : >/etc/fstab'
}

# expect_removed MACHINE
expect_removed() {
    expect '' on "$1" 'set +e; findmnt -t fuse.cellfs; grep -lx cellfs /proc/[0-9]*/comm 2>/dev/null; type -p cellfs; true'
    expect '' on "$1" 'find /etc/systemd /usr/lib/systemd -name "cellfs*"'
    on "$1" 'test -d /var/lib/cellfs/volumes/cell'
}

test_removal() {
    local node state='find /var/lib/cellfs /home/anna/.local/state/cellfs -type f -exec sha256sum {} + | sort' before
    step 'remove stops both services, and neither remove nor purge touches the state'
    node=$(on one 'cellfs status --json' | jq .node)
    follow one Remove
    expect_removed one
    before=$(on one "$state")
    on one 'test -e /etc/cellfs.toml'
    quietly one 'apt purge cellfs && test ! -e /etc/cellfs.toml'
    expect "$before" on one "$state"

    step 'a new installation is the same node, with the same files'
    follow one 'Debian and Ubuntu'
    follow one 'The service of the packages' mounting.md
    expect "$node" jq .node <<<"$(on one 'cellfs status --json')"
    expect $'a\nb' as_anna one 'cat /mnt/cell/app/node_modules/g'
    expect mine as_anna one 'systemctl --user start cellfs && cat ~/cell/mine'
}

# expect_service_runs PROGRAM: the service of machine two runs this program, as a member of the cell.
expect_service_runs() {
    local mark=$EPOCHREALTIME
    follow two 'The service of the packages' mounting.md
    expect "$1" program_of two "$(main_process two)"
    on two "echo $mark >/mnt/cell/form"
    wait_until prints "$mark" on one 'cat /mnt/cell/form'
}

test_other_forms() {
    local process
    step 'the RPM package installs, upgrades with a file open, and is removed'
    quietly two 'apt install git fuse3 rpm && apt purge cellfs'
    offer two 1
    # The database of rpm knows none of Debian's packages.
    quietly two 'rpm -U --nodeps --force-debian cellfs-*.rpm'
    expect_service_runs /usr/bin/cellfs
    process=$(main_process two)
    hold_open two root /mnt/cell/held-rpm
    offer two 2
    quietly two 'rpm -U --nodeps --force-debian cellfs-*.rpm'
    expect /usr/bin/cellfs program_of two "$process"
    release two root /mnt/cell/held-rpm
    quietly two 'rpm -e --force-debian cellfs'
    expect_removed two

    step 'the archive installs a service and the mount helpers'
    offer two 1
    follow two Archive
    expect_service_runs /usr/local/bin/cellfs
    quietly two 'mkdir /mnt/again && mount -t cellfs cell /mnt/again && test -e /mnt/again/hello && systemctl disable --now cellfs'

    step 'the units of the repository run a program in /usr/local/bin'
    on two 'rm -r /usr/local/lib/systemd /etc/cellfs.toml'
    cp -r packaging "$work/two/packages"
    follow two Source
    expect_service_runs /usr/local/bin/cellfs
    follow two 'Remove an installation from source'
    expect_removed two
}

# Each folder comes back with its volume and options, and the node with its flags.
test_service_command() {
    local odd='/srv/100% "odd" $HOME é' flags='--listen 127.0.0.1:4000 --upload-rate 100K'
    step 'cellfs service enable keeps the folders of root and of a user across a boot'
    boot three 10.0.0.3
    offer three 1
    follow three 'Debian and Ubuntu'
    quietly three "cellfs mount /root/cell $flags; echo kept >/root/cell/f; cellfs mount ${odd@Q} --volume docs -o ro,noexec,level=all
        cellfs service enable && loginctl enable-linger anna"
    wait_until on three 'systemctl is-active user@1234'
    as_anna three 'cellfs mount ~/files --listen 127.0.0.1:4001 && echo mine >~/files/f && cellfs service enable' >/dev/null

    # Root and the user each have two named cells beside the default one. The ports must not depend on the order of the starts.
    local cells='for cell in trip work; do cellfs mount ~/$cell --cell $cell; echo $cell >~/$cell/f; done; cellfs service enable'
    local ports='for cell in trip work; do cat ~/$cell/f; cellfs config --cell $cell | grep listen; done'
    local before
    quietly three "$cells"
    as_anna three "$cells" >/dev/null
    before=$(on three "$ports" && as_anna three "$ports")

    # This program is outside the package, and its state directory has no unit yet.
    quietly three 'cp /usr/bin/cellfs /opt; /opt/cellfs serve --state /srv/other --listen 127.0.0.1:4002
        /opt/cellfs service enable --state /srv/other'
    # A path in the configuration file is relative to the directory of the start.
    quietly three 'mkdir "/srv/Bücher 1%"; cd "/srv/Bücher 1%"; echo "checkout = \"files\"" >node.toml
        cellfs serve --config node.toml --state /srv/relative --listen 127.0.0.1:4003; cellfs service enable --state /srv/relative'
    expect_in '/srv/Bücher 1%/files' "$(on three 'systemctl show -p RequiresMountsFor "cellfs-*" --all')"
    reboot_machine three 10.0.0.3
    wait_until prints '/srv/Bücher 1%/files' on three 'cellfs status --json --state /srv/relative | sed -n "s/.*\"checkout\": \"\(.*\)\".*/\1/p"'
    quietly three 'cellfs node stop --state /srv/relative && cellfs service disable --state /srv/relative'
    wait_until prints kept on three 'cat /root/cell/f'
    wait_until prints mine as_anna three 'cat ~/files/f'
    wait_until on three 'systemctl is-active cellfs && cellfs status --state /srv/other'
    wait_until on three 'test -e ~/trip/f -a -e ~/work/f && systemctl is-active cellfs-trip && systemctl is-active cellfs-work'
    wait_until as_anna three 'test -e ~/trip/f -a -e ~/work/f'
    expect "$before" echo "$(on three "$ports" && as_anna three "$ports")"
    expect "127.0.0.1:4000 $odd docs true all" jq -r '[.listen, (.mounts[1] | .dir, .volume, .read_only, .level)] | join(" ")' \
        <<<"$(on three 'cellfs status --json')"
    expect_in noexec "$(on three "findmnt -n -o OPTIONS ${odd@Q}")"
    expect_in '100.0 KiB' "$(on three 'cellfs status')"
    expect_in 'a service starts the node' "$(on three 'cellfs doctor || true')"
    expect_no_ticket_in_journal three
    quietly three 'systemctl reload cellfs'

    step 'programs of users save at a shutdown, and a node that waits for its admission blocks no login'
    local saver='trap "sleep 3; echo saved >$1; exit" TERM; touch $1; while :; do sleep 0.1; done'
    on three "echo ${saver@Q} >/opt/saver
        systemd-run -q --slice user-0.slice -p KillMode=mixed sh /opt/saver /root/cell/saved"
    as_anna three 'systemd-run -q --user -p KillMode=mixed sh /opt/saver ~/files/saved'
    wait_until on three 'test -e /root/cell/saved'
    wait_until as_anna three 'test -e ~/files/saved'
    # The test waits for multi-user.target after a boot, so this unit must not belong to that.
    on three 'cp /usr/lib/systemd/system/cellfs.service /etc/systemd/system/waiting.service
        sed -i "s|^ExecStart=.*|ExecStart=/usr/bin/cellfs serve -f --state /srv/waiting --listen 127.0.0.1:4004 --join 127.0.0.1:4005|
            s|^WantedBy=.*|WantedBy=systemd-logind.service|" /etc/systemd/system/waiting.service
        systemctl -q enable waiting'
    reboot_machine three 10.0.0.3
    wait_until prints saved on three 'cat /root/cell/saved'
    wait_until prints saved as_anna three 'cat ~/files/saved'
    expect $'activating\nactive' on three 'systemctl is-active waiting systemd-user-sessions'
    on three 'systemctl -q disable --now waiting'
    wait_until on three 'systemctl is-active cellfs-trip && systemctl is-active cellfs-work && cellfs status --state /srv/other'

    step 'after cellfs service disable, a boot starts no node'
    # A running service keeps its unit.
    quietly three 'cellfs node stop --cell trip && cellfs node stop --cell work'
    quietly three 'cellfs service disable && cellfs node stop --state /srv/other && cellfs service disable --state /srv/other'
    as_anna three 'cellfs service disable' >/dev/null
    expect '' on three 'find /etc/systemd -name "cellfs-*"'
    reboot_machine three 10.0.0.3
    wait_until on three 'systemctl is-active user@1234'
    expect '' on three 'set +e; findmnt -t fuse.cellfs; grep -lx cellfs /proc/[0-9]*/comm 2>/dev/null; true'
}

test_service_command
test_installation
test_mirror
test_join
test_folder
test_settings
test_user_service
test_upgrade
test_removal
test_other_forms
