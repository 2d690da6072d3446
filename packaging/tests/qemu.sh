# shellcheck shell=bash
# Builds the initramfs of a machine under QEMU, for the arm64 machine and for the old kernel.

# copy_modules UNPACKED RELEASE ROOT MODULE...: copies modules and their dependencies from an unpacked kernel
# package to ROOT/modules/RELEASE. Their names sort in the order in which the machine must load them.
copy_modules() {
    local unpacked=$1 release=$2 to=$3/modules/$2 position module PATH=$PATH:/usr/sbin:/sbin
    depmod --basedir "$unpacked" "$release"
    mkdir -p "$to"
    modprobe --dirname "$unpacked" --set-version "$release" --config /dev/null --show-depends --all "${@:4}" |
        awk '$1 == "insmod" && !seen[$2]++ { printf "%02d %s\n", ++n, $2 }' |
        while read -r position module; do
            # With --force, xz copies a module that is not compressed.
            xz --decompress --force --stdout "$module" >"$to/$position.ko"
        done
}

# pack_initramfs ROOT FILE
pack_initramfs() {
    (cd "$1" && find . | cpio --quiet --create --format=newc --owner=0:0) >"$2"
}
