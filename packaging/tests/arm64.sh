# shellcheck shell=bash disable=SC2016 # The emulated machine's shell expands the variables.
# Runs a cell of this x86-64 machine, "pc", and an arm64 machine under QEMU, "pi".
#
# QEMU emulates the whole machine, so FUSE, the system calls and the page size are those of an arm64 kernel.
# The machine boots twice on one disk: first it resembles a Raspberry Pi 5, then a Raspberry Pi 4 with an old glibc.
# shellcheck source=packaging/tests/lab.sh
. packaging/tests/lab.sh
# shellcheck source=packaging/tests/qemu.sh
. packaging/tests/qemu.sh

machine=$prepared/arm64-machine root=$prepared/arm64-machine/root
folder=/srv/cell
export CELLFS_STATE=$work/state

# pi COMMAND and pc COMMAND run a shell command on that machine.
pi() {
    timeout 300 ssh -n -o ConnectTimeout=20 -o ControlMaster=auto -o ControlPath=/run/pi -o ControlPersist=yes \
        -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null root@10.0.0.2 "set -e; $1"
}
pc() { timeout 300 sh -ec "$1" </dev/null; }

show_logs() {
    set +e
    trap - ERR
    printf '\n---- console of pi\n'; tail -n 20 "$work/console"
    printf '\n---- pi\n'; pi 'cellfs status; tail -n 40 /var/lib/cellfs/*log'
    printf '\n---- pc\n'; pc 'cellfs status; tail -n 40 "$CELLFS_STATE"/*log'
}

# power_on PROCESSOR KERNEL
power_on() {
    pack_initramfs "$root" "$work/initramfs"
    qemu-system-aarch64 -machine virt -cpu "$1" -smp 2 -m 2G -nodefaults -display none -no-reboot \
        -kernel "$machine/$2" -initrd "$work/initramfs" -append 'console=ttyAMA0 quiet panic=-1' \
        -serial "file:$work/console" -drive "file=$work/disk,format=raw,if=virtio" -device virtio-rng-pci \
        -netdev tap,id=net,ifname=cable,script=no,downscript=no -device virtio-net-pci,netdev=net,romfile= &
    qemu=$!
    wait_until pi true
}

cut_power() {
    ssh -o ControlPath=/run/pi -O exit root@10.0.0.2 2>/dev/null
    kill -KILL "$qemu"
    wait "$qemu" 2>/dev/null || true
}

# Prints the view of a node, and the checksum of every file in its folder.
describe() {
    "$1" 'cellfs volume list --json' | jq -er '.volumes[0].view'
    "$1" "cd $folder && find . -type f -exec md5sum {} +" | LC_ALL=C sort
}
are_equal() {
    local here there
    here=$(describe pc) && there=$(describe pi) && diff <(echo "$here") <(echo "$there")
}
converge() {
    pc 'cellfs sync --timeout 4min' >/dev/null
    pi 'cellfs sync --timeout 4min' >/dev/null
    wait_until are_equal
}

# exchange_files DIRECTORY: each node writes files, and the other node must read the same bytes.
exchange_files() {
    local node sums
    for node in pc pi; do
        # The sizes lie around both page sizes. The last file is large, so it travels in chunks.
        sums=$("$node" "mkdir -p /srv/$1 $folder/$1/$node; cd /srv/$1
            for size in 0 1 4095 4097 16383 16384 16385 70000 1500000 40000001; do
                head -c \$size /dev/urandom >\$size
            done
            echo text >grüße.txt
            cp * $folder/$1/$node && md5sum * && rm *")
        converge
        expect "$(sort <<<"$sums")" sort <<<"$(pc "cd $folder/$1/$node && md5sum *")"
    done
}

test_packages() {
    local packages=$prepared/packages-arm64
    step 'all four packages name arm64 and glibc 2.28'
    expect arm64 dpkg-deb --field "$packages"/cellfs_*_arm64.deb Architecture
    expect_in 'libc6 (>= 2.28)' "$(dpkg-deb --field "$packages"/cellfs_*.deb Depends)"
    expect aarch64 rpm -qp --queryformat '%{ARCH}' "$packages"/cellfs-*.aarch64.rpm
    expect GLIBC_2.28 tail -n 1 <<<"$(rpm -qp --requires "$packages"/cellfs-*.rpm | grep -o 'GLIBC_[^)]*' | sort -V)"
    ls "$packages"/cellfs-*-{manylinux_2_28_aarch64.whl,linux-aarch64.tar.gz} >/dev/null
    dpkg-deb --fsys-tarfile "$packages"/cellfs_*.deb | tar -x -C "$root"
}

set_up_machines() {
    install -D "$prepared/cellfs" "$work/bin/cellfs"
    export PATH=$work/bin:$PATH
    ip tuntap add cable mode tap
    ip address add 10.0.0.1/24 dev cable
    ip link set cable up

    install packaging/tests/arm64-init.sh "$root/init"
    install -D -m 600 ~/.ssh/id_ed25519.pub "$root/root/.ssh/authorized_keys"
    cp ~/.gitconfig "$root/root"
    echo root:x:0:0::/root:/bin/sh >"$root/etc/passwd"
    mke2fs -q -t ext4 -b 4096 "$work/disk" 8G >/dev/null
}

test_joining() {
    local ticket
    step 'a Cortex-A76 with pages of 16 KiB boots'
    power_on cortex-a76 kernel-64-16k
    expect aarch64 pi 'uname -m'
    expect '16 kB' pi 'sed -n "/^KernelPageSize:/{s/.*: *//p;q}" /proc/self/smaps'

    step 'the arm64 node joins'
    pc "cellfs mount $folder --name pc --listen 10.0.0.1:3838 --plain-http" >/dev/null
    ticket=$(cellfs invite 2>/dev/null | grep '^cellfs1')
    pi "cellfs mount $folder --name pi --plain-http --join $ticket" >/dev/null
}

test_pages() {
    local file edit
    step 'direct writes and mappings change parts of pages'
    for file in 70000 40000001; do
        edit="dd if=/dev/zero of=$file bs=4096 seek=5 count=1 conv=notrunc oflag=direct status=none
            map-write $file 16385; map-write $file 69999
            truncate -s -5000 $file; truncate -s +9000 $file; echo end >>$file"
        # The same edits on ext4 give the expected bytes.
        pi "cp $folder/first/pc/$file /var/lib && cd /var/lib && $edit"
        pi "cd $folder/first/pc && $edit"
        converge
        expect "$(pi "md5sum </var/lib/$file")" pc "md5sum <$folder/first/pc/$file"
        expect "$(pi "md5sum </var/lib/$file")" pi "dd if=$folder/first/pc/$file bs=1M iflag=direct status=none | md5sum"
    done
}

test_merging() {
    step 'concurrent edits merge or conflict, with equal views'
    pc "cd $folder && seq 9 >merged.txt && echo base >conflict.txt"
    converge
    pi 'cellfs node pause' >/dev/null
    pc "cd $folder && sed -i s/1/pc/ merged.txt && echo pc >conflict.txt"
    pi "cd $folder && sed -i s/9/pi/ merged.txt && echo pi >conflict.txt"
    pi 'cellfs node resume' >/dev/null
    converge
    expect "$(echo pc && seq 2 8 && echo pi)" pi "cat $folder/merged.txt"
    expect $'pc\npi' pi "cat $folder/conflict* | sort"
    expect_in conflict.txt "$(pc 'cellfs conflicts')"

    pi "cellfs resolve $folder/conflict.txt --take pi" >/dev/null
    converge
    expect pi pc "cat $folder/conflict*"
}

# test_git CLIENT SERVER ADDRESS
test_git() {
    local url
    step "git on $1 clones from $2 and pushes"
    url=$("$2" "cellfs volume url --write --host $3")
    "$1" "git clone -q $url /srv/clone; cd /srv/clone; git fsck --no-progress; cmp merged.txt $folder/merged.txt
        echo $1 >pushed-by-$1; git add pushed-by-$1; git commit -q -m 'Add a file'; git push -q
        cd /; rm -r /srv/clone"
    wait_until prints "$1" "$2" "cat $folder/pushed-by-$1"
    converge
}

test_restart() {
    step 'the arm64 node restarts under an open file'
    pi "exec 3>$folder/held; echo before >&3; cellfs node restart 3>&-; echo after >&3" >/dev/null
    converge
    expect $'before\nafter' pc "cat $folder/held"
}

test_old_machine() {
    local maps
    step 'the power fails after a write that only the arm64 node has'
    pi "cellfs node pause && echo durable | dd of=$folder/durable conv=fsync status=none" >/dev/null
    cut_power
    pc "echo meanwhile >$folder/meanwhile"

    step 'a Cortex-A72 with pages of 4 KiB boots, and runs the node on glibc 2.28 without AES and SHA instructions'
    # The node starts its own program again, so the program itself has to name the old loader.
    patchelf --set-interpreter /old/ld-linux-aarch64.so.1 "$root/usr/bin/cellfs"
    patchelf --force-rpath --set-rpath /old "$root/usr/bin/cellfs"
    patchelf --add-needed libno-crypto.so "$root/usr/bin/cellfs"
    power_on cortex-a72 kernel-64
    pi "cellfs mount $folder --plain-http && cellfs node resume" >/dev/null
    maps=$(pi 'cat "/proc/$(cat /var/lib/cellfs/lock)/maps"')
    expect_in /old/libc.so.6 "$maps"
    expect_in /old/libno-crypto.so "$maps"
    expect_not_in aarch64-linux-gnu "$maps"
    converge
    expect $'durable\nmeanwhile' pc "cat $folder/durable $folder/meanwhile"
}

test_packages
set_up_machines
test_joining
step 'small and large files travel in both directions'
exchange_files first
test_pages
test_merging
test_git pi pc 10.0.0.1
test_git pc pi 10.0.0.2
test_restart

test_old_machine
step 'small and large files travel in both directions'
exchange_files second
test_restart

step 'neither node has logged an error, and both stop'
# A power failure can leave zeros in a log, which a shell variable cannot hold.
logs=$({ pc 'cat "$CELLFS_STATE"/*log' && pi 'cat /var/lib/cellfs/*log'; } | tr -d '\0')
expect_failure grep -E 'ERROR|panicked' <<<"$logs"
pi 'cellfs umount --all' >/dev/null
pc 'cellfs umount --all' >/dev/null
cut_power
