# shellcheck shell=bash disable=SC2154 # test-packages.sh sets $scratch, and toolchain.sh $toolchain.
# Everything that needs the network: tools, Debian roots and packages. The parts find it in $scratch.
# shellcheck source=packaging/tests/qemu.sh
. packaging/tests/qemu.sh

cache=$test_tools/packages
docker=$test_tools/docker

# Installing Debian's Docker would start two services, and change the firewall.
unpack_docker() {
    local names=(docker.io containerd runc tini)
    if has dockerd || [ -e "$docker/unpacked" ]; then return; fi
    confirm "Docker from Debian's packages, unpacked, in $docker"
    apt-cache show docker.io >/dev/null 2>&1 || update_apt
    # Debian 13 has split off the client.
    [ -z "$(apt-cache show docker-cli 2>/dev/null)" ] || names+=(docker-cli)
    unpack_packages "$docker" "${names[@]}"
    touch "$docker/unpacked"
}

install_tools() {
    local part tools=(strip:binutils ip:iproute2 jq:jq ps:procps git:git ssh:openssh-client)
    local roots=(mmdebstrap:mmdebstrap apt-ftparchive:apt-utils)
    for part in "$@"; do
        case $part in
        walkthrough) tools+=("${roots[@]}" iptables:iptables) ;;
        containers) tools+=("${roots[@]}" iptables:iptables docker-compose:docker-compose) ;;
        debian | upgrade) tools+=("${roots[@]}" systemd-nspawn:systemd-container) ;;
        files) tools+=(lintian:lintian rpm:rpm man:man-db zsh:zsh fish:fish pipx:pipx fusermount3:fuse3) ;;
        arm64)
            tools+=(mmdebstrap:mmdebstrap qemu-system-aarch64:qemu-system-arm cpio:cpio depmod:kmod xz:xz-utils)
            tools+=(mke2fs:e2fsprogs patchelf:patchelf rpm:rpm fusermount3:fuse3)
            ;;
        esac
    done
    programs "${tools[@]}"
    if [[ " $* " =~ \ (walkthrough|containers)\  ]]; then unpack_docker; fi
}

# debian_root NAME INSTALLED OFFERED: makes $scratch/NAME.tar, a minimal root of this machine's Debian
# release with the packages INSTALLED. Its apt offers only the packages OFFERED, from a directory.
debian_root() {
    local suite file
    suite=$(sed -n 's/^VERSION_CODENAME=//p' /etc/os-release)
    file=$cache/$1-$suite-$({ echo "$*" && declare -f bootstrap; } | sha256sum | head -c 12).tar
    [ -e "$file" ] || bootstrap "$suite" "$2" "$3" "$file"
    [ -e "$scratch/$1.tar" ] || ln "$file" "$scratch/$1.tar" 2>/dev/null || cp "$file" "$scratch/$1.tar"
}

# find_mirror SUITE: sets $mirror and $proxy to those from which apt gets that release.
find_mirror() {
    local suite=$1
    proxy=''
    # shellcheck disable=SC2016 # apt expands the field.
    mirror=$(apt-get indextargets --no-release-info --format '$(REPO_URI)' "Release: $suite" 'Component: main' | sed -n 1p)
    [ -n "$mirror" ] || die "apt has no source for $suite main."
    eval "$(apt-config shell proxy Acquire::http::Proxy)"
}

# bootstrap SUITE INSTALLED OFFERED FILE
bootstrap() {
    local suite=$1 installed=$2 offered=$3 file=$4 mirror proxy
    find_mirror "$suite"
    say "Debian root: $suite from $mirror"
    mkdir -p "$cache"
    # shellcheck disable=SC2016 # The hooks' shell expands the variables.
    OFFERED=$offered http_proxy=${proxy:-${http_proxy-}} unshare --mount \
        mmdebstrap --variant=apt --format=tar --dpkgopt=force-unsafe-io ${installed:+"--include=$installed"} \
        --customize-hook='mkdir -p "$1/var/local/offered/partial" && cd "$1/var/local/offered" &&
            APT_CONFIG=$MMDEBSTRAP_APT_CONFIG apt-get install -qq --download-only -o Dir::Cache::archives="$PWD" $OFFERED &&
            apt-ftparchive packages . >Packages' \
        --customize-hook='echo "deb [trusted=yes] file:/var/local/offered ./" >"$1/etc/apt/sources.list"' \
        "$suite" "$scratch/new-root.tar" "deb $mirror $suite main"
    mv "$scratch/new-root.tar" "$file.$$"
    mv "$file.$$" "$file"
}

# build_packages REVISION [FORMAT...]: fills $scratch/packages-REVISION.
build_packages() {
    [ -d "$scratch/packages-$1" ] ||
        packaging/build.sh --program "$scratch/cellfs" --out "$scratch/packages-$1" --revision "$@"
}

prepare_walkthrough() {
    # A part hides /root, where the tools may be.
    if [ -e "$docker/unpacked" ] && [ ! -d "$scratch/docker" ]; then
        mkdir "$scratch/docker"
        cp -al "$docker"/usr/{bin,sbin} "$scratch/docker" 2>/dev/null ||
            cp -a --remove-destination "$docker"/usr/{bin,sbin} "$scratch/docker"
    fi
    debian_root docker '' 'ca-certificates fuse3 git openssh-client tini'
}

prepare_containers() { prepare_walkthrough; }

systemd_root() {
    debian_root systemd systemd-sysv,dbus,dbus-user-session,libpam-systemd,curl,inotify-tools,nodejs \
        'fuse3 git openssh-client rpm'
}

prepare_debian() {
    systemd_root
    build_packages 1
    build_packages 2 deb rpm
}

prepare_upgrade() {
    systemd_root
    packaging/build.sh --program "$old_program" --out "$scratch/packages-old" deb
    build_packages 2 deb
}

prepare_files() {
    if [ ! -x "$cache/uv/bin/uvx" ]; then
        packages python3-venv
        python3 -m venv "$cache/uv"
        "$cache/uv/bin/pip" install --quiet --no-cache-dir uv
    fi
    install -D -t "$scratch/uv" "$cache"/uv/bin/{uv,uvx}
    build_packages 1
}

# bootstrap_arm64 FILE: makes an archive of two kernels, and of a root that is small enough for an initramfs.
# The packages are only unpacked, so no arm64 program runs here. Debian 13 is the first release with a kernel
# for pages of 16 KiB.
bootstrap_arm64() {
    local mirror proxy new=$scratch/new-arm64 root=$scratch/new-arm64/root kernel release
    find_mirror "$(sed -n 's/^VERSION_CODENAME=//p' /etc/os-release)"
    say "Debian root: trixie for arm64 from $mirror"
    mkdir -p "$cache" "$new"
    http_proxy=${proxy:-${http_proxy-}} unshare --mount mmdebstrap --variant=extract --architectures=arm64 \
        --include=linux-image-arm64,linux-image-arm64-16k,busybox,dash,dropbear-bin,fuse3,git \
        trixie "$root" "deb $mirror trixie main"
    ln -s usr/bin usr/sbin usr/lib "$root"

    for kernel in "$root"/boot/vmlinuz-*; do
        release=${kernel##*/vmlinuz-}
        mv "$kernel" "$new/kernel-${release#*-arm}"
        copy_modules "$root" "$release" "$root" virtio_pci virtio_blk virtio_net virtio_rng crc32c_generic ext4 fuse
    done
    rm -rf "${root:?}"/{boot,var/cache,usr/lib/{modules,linux-image-*,systemd,udev,*/{perl*,gconv,systemd}}} \
        "$root"/usr/share/{doc,locale,man,perl*}
    tar -cf "$1.$$" -C "$new" .
    mv "$1.$$" "$1"
    rm -rf --one-file-system "$new"
}

prepare_arm64() {
    local file to=$scratch/arm64-machine
    [ "$(uname -m)" = x86_64 ] || die 'The part arm64 needs an x86-64 machine.'
    packaging/build.sh --arch arm64 --glibc "$OLD_GLIBC" --out "$scratch/packages-arm64" \
        ${arm64_program:+--program "$arm64_program"}

    file=$cache/arm64-$(declare -f bootstrap_arm64 copy_modules | sha256sum | head -c 12).tar
    [ -e "$file" ] || bootstrap_arm64 "$file"
    mkdir "$to"
    tar -xf "$file" -C "$to"

    old_glibc_toolchain aarch64
    mkdir "$to/root/old"
    cp -L "$sysroot"/lib64/{ld-linux-aarch64.so.1,lib{c,m}.so.6,libdl.so.2,libpthread.so.0,lib{rt,util}.so.1} \
        "$sysroot"/lib64/libnss_files.so.2 "$(old_libgcc_directory aarch64)/libgcc_s.so.1" "$to/root/old"
    "$toolchain/bin/aarch64-conda-linux-gnu-gcc" -shared -fPIC -o "$to/root/old/libno-crypto.so" \
        packaging/tests/no-crypto.c
    "$toolchain/bin/aarch64-conda-linux-gnu-gcc" -o "$to/root/usr/bin/map-write" packaging/tests/map-write.c
}
