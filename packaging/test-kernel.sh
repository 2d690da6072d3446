#!/usr/bin/env bash
# Runs a short set of tests on Debian 12's Linux 6.1 under QEMU, as root and as an ordinary user.
#
#   packaging/test-kernel.sh [--prepare] [--built DIR] [--filter TEXT]...
#
#   --prepare      only installs QEMU and the kernel
#   --built DIR    takes the programs cellfs, fuse and integration from DIR, and builds nothing
#   --filter TEXT  runs, as root, the tests whose names contain TEXT instead of the set
#
# The script needs an x86-64 machine with apt. It unpacks QEMU and the kernel in the directory
# of the test tools. The virtual machine has no network, and sees this machine's files without changing
# them. It uses KVM if it can, and is emulated otherwise.
set -euo pipefail
umask 022
cd "$(dirname "$0")/.."
# shellcheck source=packaging/common.sh
. packaging/common.sh
# shellcheck source=packaging/tests/qemu.sh
. packaging/tests/qemu.sh

built='' is_preparing='' filters=()
while [ $# != 0 ]; do
    case $1 in
    --prepare)
        is_preparing=yes
        shift
        continue
        ;;
    --built) built=$(cd "$caller_directory" && realpath -e "${2:?--built needs a directory}") ;;
    --filter) filters+=("${2:?--filter needs a text}") ;;
    *) help_or_refuse "$1" ;;
    esac
    shift 2
done
[ "$(uname -m)" = x86_64 ] || die 'The virtual machine runs the programs of this machine, which must be x86-64.'
has_apt || die "This script needs apt to download Debian's kernel."

# Installing kmod or e2fsprogs would enable a service, so a machine without them gets them unpacked.
unpack_missing_tools() {
    local root=$test_tools/kernel-tools
    PATH=$PATH:/usr/sbin:/sbin:$root/links:$root/usr/sbin:$root/sbin
    has mke2fs || unpack_packages "$root" e2fsprogs
    if ! has depmod; then
        unpack_packages "$root" kmod
        mkdir -p "$root/links"
        ln -sf "$(find "$root" -type f -path '*/bin/kmod')" "$root/links/modprobe"
        ln -sf modprobe "$root/links/depmod"
    fi
}

# apt can install QEMU only by removing a qemu-utils of another release, so QEMU is unpacked too.
qemu_root=$test_tools/qemu
qemu=(qemu-system-x86_64)
unpack_missing_qemu() {
    if has qemu-system-x86_64; then return; fi
    [ -d "$qemu_root/usr/bin" ] || unpack_packages "$qemu_root" qemu-system-{x86,common,data} seabios
    export QEMU_MODULE_DIR=$qemu_root/usr/lib/x86_64-linux-gnu/qemu
    qemu=("$qemu_root/usr/bin/qemu-system-x86_64" -L "$qemu_root/usr/share/qemu" -L "$qemu_root/usr/share/seabios")
}

# download_kernel DIR: fills DIR with the kernel, and with a root that holds its modules and busybox.
download_kernel() {
    local apt=$scratch/apt unpacked=$scratch/unpacked new=$scratch/new-kernel mirror package file
    # shellcheck disable=SC2016 # apt expands the field.
    mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' 'Component: main' | sed -n 1p)
    mirror=${mirror:-http://deb.debian.org/debian}
    say "Linux 6.1: downloading from $mirror"

    # apt gets lists of its own, so that this machine may run any release.
    mkdir -p "$apt/lists/partial"
    echo "deb [arch=amd64 signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror bookworm main" >"$apt/sources.list"
    local options=(-qq -o "Dir::Etc::SourceList=$apt/sources.list" -o Dir::Etc::SourceParts=/dev/null
        -o "Dir::State::Lists=$apt/lists" -o Dir::State::Status=/dev/null -o "Dir::Cache=$apt"
        -o Acquire::Languages=none -o "APT::Sandbox::User=$(id -un)")
    apt-get "${options[@]}" update --error-on=any
    package=$(apt-cache "${options[@]}" depends linux-image-amd64 | grep -o 'linux-image-6\.1\.[^ ]*')
    (cd "$apt" && apt-get "${options[@]}" download "$package" busybox-static)
    for file in "$apt"/*.deb; do dpkg-deb --extract "$file" "$unpacked"; done

    install -D "$unpacked/bin/busybox" "$new/root/bin/busybox"
    cp "$unpacked"/boot/vmlinuz-* "$new/kernel"
    copy_modules "$unpacked" "${package#linux-image-}" "$new/root" \
        virtio_pci virtio_blk virtio_rng 9pnet_virtio 9p overlay crc32c_generic ext4 loop fuse
    rm -rf "$apt" "$unpacked"
    mv -T "$new" "$1"
}

# Builds the programs, and links them in $built under their plain names.
build_programs() {
    local name
    built=$scratch/built
    mkdir "$built"
    cargo test --locked --workspace --no-run --message-format json-render-diagnostics >"$scratch/build.json"
    for name in fuse integration; do
        ln -s "$(sed -n "s|.*\"executable\":\"\([^\"]*/$name-[^\"]*\)\".*|\1|p" "$scratch/build.json")" "$built/$name"
    done
    ln -s "$(target_directory)/debug/cellfs" "$built/cellfs"
}

# The disk holds the programs, which an ordinary user may be unable to reach here, and the nodes' directories.
make_disk() {
    local name files=$scratch/files
    mkdir "$files"
    for name in cellfs fuse integration; do
        strip --strip-debug -o "$files/$name" "$built/$name"
    done
    chmod 755 "$files"/*
    local repository=$PWD host_path=$PATH
    declare -p repository host_path test_tools filters >"$files/settings"
    cp packaging/tests/kernel.sh "$files"
    mke2fs -q -t ext4 -d "$files" "$scratch/disk" 16G >/dev/null
    rm -r "$files"
}

run_machine() {
    local accelerators=(-accel tcg)
    # Without these flags of the processor, a /dev/kvm runs only kernels that were built for it.
    if [ -w /dev/kvm ] && grep -qwE 'vmx|svm' /proc/cpuinfo; then accelerators=(-accel kvm -accel tcg); fi

    cp -r "$kernel/root" "$scratch/root"
    install packaging/tests/kernel-init.sh "$scratch/root/init"
    pack_initramfs "$scratch/root" "$scratch/initramfs"
    timeout --foreground --verbose 60m "${qemu[@]}" "${accelerators[@]}" -cpu max -smp 2 -m 3G \
        -nodefaults -display none -no-reboot -nic none -serial stdio -device virtio-rng-pci \
        -kernel "$kernel/kernel" -initrd "$scratch/initramfs" -append 'console=ttyS0 quiet panic=-1 no_timer_check' \
        -drive "file=${scratch//,/,,}/disk,format=raw,if=virtio,cache=unsafe" \
        -virtfs local,path=/,mount_tag=host,readonly=on,security_model=none,multidevs=remap </dev/null |
        tee "$scratch/console"
}

needed=(debian-archive-keyring binutils cpio fuse3 xz-utils)
kernel=$test_tools/kernel-$(declare -f download_kernel copy_modules | sha256sum | head -c 12)
if [ -z "$built" ]; then plan_build "${needed[@]}"; else plan_packages "${needed[@]}"; fi
[ -d "$kernel" ] || plan+=("Debian 12's kernel, unpacked in $test_tools")
has qemu-system-x86_64 || [ -d "$qemu_root/usr/bin" ] || plan+=("QEMU, unpacked in $test_tools, and the libraries that it needs")
confirm_plan
packages "${needed[@]}"
unpack_missing_tools
unpack_missing_qemu

mkdir -p "$test_tools"
scratch=$(mktemp -d "$test_tools/kernel-run.XXXXXX")
trap 'rm -rf --one-file-system "$scratch"' EXIT
[ -d "$kernel" ] || download_kernel "$kernel"
[ -z "$is_preparing" ] || exit 0
if [ -z "$built" ]; then
    build_tools
    rust
    build_programs
fi
make_disk

say 'Linux 6.1: booting'
run_machine
grep -q '^All tests in the virtual machine have passed' "$scratch/console" || die 'The tests on Linux 6.1 have FAILED.'
