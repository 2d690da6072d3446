# shellcheck shell=bash disable=SC2154 # test-packages.sh sets $scratch.
# Everything that needs the network: tools, Debian roots and packages. The parts find it in $scratch.

cache=${XDG_CACHE_HOME:-$HOME/.cache}/cellfs-test-packages

install_tools() {
    local part tools=(strip:binutils ip:iproute2 jq:jq ps:procps git:git ssh:openssh-client)
    local roots=(mmdebstrap:mmdebstrap apt-ftparchive:apt-utils)
    local docker=(dockerd:docker.io docker:docker.io iptables:iptables)
    for part in "$@"; do
        case $part in
        walkthrough) tools+=("${roots[@]}" "${docker[@]}") ;;
        containers) tools+=("${roots[@]}" "${docker[@]}" docker-compose:docker-compose) ;;
        debian) tools+=("${roots[@]}" systemd-nspawn:systemd-container) ;;
        files) tools+=(lintian:lintian rpm:rpm man:man-db zsh:zsh fish:fish pipx:pipx fusermount3:fuse3) ;;
        esac
    done
    programs "${tools[@]}"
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

# bootstrap SUITE INSTALLED OFFERED FILE
bootstrap() {
    local suite=$1 installed=$2 offered=$3 file=$4 mirror proxy=''
    # shellcheck disable=SC2016 # apt expands the field.
    mirror=$(apt-get indextargets --no-release-info --format '$(REPO_URI)' "Release: $suite" 'Component: main' | sed -n 1p)
    [ -n "$mirror" ] || die "apt has no source for $suite main."
    eval "$(apt-config shell proxy Acquire::http::Proxy)"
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
    debian_root docker '' 'ca-certificates fuse3 git openssh-client tini'
}

prepare_containers() { prepare_walkthrough; }

prepare_debian() {
    debian_root systemd systemd-sysv,dbus,dbus-user-session,libpam-systemd,curl,inotify-tools,nodejs \
        'fuse3 git openssh-client rpm'
    build_packages 1
    build_packages 2 deb rpm
}

prepare_files() {
    if [ ! -x "$cache/uv/bin/uvx" ]; then
        packages python3-venv
        python3 -m venv "$cache/uv"
        "$cache/uv/bin/pip" install --quiet uv
    fi
    install -D -t "$scratch/uv" "$cache"/uv/bin/{uv,uvx}
    build_packages 1
}
