# shellcheck shell=bash disable=SC2154 # common.sh sets $test_tools.
# Installs the tools of the tests and of the lints in $test_tools. Source it after common.sh.
# A tool counts as installed once it is in $test_tools/bin, so each function links its programs last.

export PATH=$test_tools/bin:$PATH

# Packages of servers are unpacked instead, so that no service starts. One test needs systemd-analyze, whose
# package enables units of its own. Those run only on a machine that boots with systemd, and so has the package.
TEST_PACKAGES=(acl attr binutils diffutils faketime git-lfs iproute2 lftp libacl1-dev make miniupnpd-nftables
    nftables openssh-client openssh-sftp-server openssl procps python3 python3-venv rclone restic rsync socat sqlite3
    sshfs strace stress-ng systemd tar tinyproxy-bin unzip vim xfsprogs zstd)
# The programs whose stores the tests use.
TEST_PACKAGES+=(borgbackup lmdb-utils mercurial python3-lmdb python3-plyvel rocksdb-tools subversion)
# A reader of the desktop's trash.
TEST_PACKAGES+=(trash-cli)
# Ubuntu's package of Chromium would install the service snapd.
has chromium || grep -qsi '^ID.*ubuntu' /etc/os-release || TEST_PACKAGES+=(chromium)
has fincore || TEST_PACKAGES+=(util-linux-extra)
LINT_PACKAGES=(python3 python3-venv)
has shellcheck || LINT_PACKAGES+=(shellcheck)

# shellcheck disable=SC2034 # setup.sh reads these lists.
{
    TEST_TOOLS=(promtool nginx caddy sshd gitea ipfs pjdfstest fsx cargo-nextest node cellfs-playwright
        openapi-python-client duckdb syncthing)
    LINT_TOOLS=(node cellfs-biome ruff mypy cargo-deny actionlint)
}

WEB_LIST=fuse-tests/web/package.json
NODE_VERSION=26

# link_tool FILE [NAME]
link_tool() {
    mkdir -p "$test_tools/bin"
    ln -sfn "$1" "$test_tools/bin/${2:-${1##*/}}"
}

is_tool_installed() {
    case $1 in
    cellfs-playwright | cellfs-biome) [ -x "$test_tools/bin/$1" ] && cmp -s "$WEB_LIST" "$test_tools/web/installed.json" ;;
    node) [[ $(node --version 2>/dev/null) =~ ^v([0-9]+) ]] && [ "${BASH_REMATCH[1]}" -ge "$NODE_VERSION" ] ;;
    # Other versions of these would give other results, so the machine's own do not count.
    openapi-python-client | ruff | mypy | pjdfstest | fsx) [ -x "$test_tools/bin/$1" ] ;;
    # The PATH of an ordinary user lacks /usr/sbin.
    *) command -v "$1" >/dev/null ;;
    esac
}

# Prints where a tool comes from, or nothing if this machine cannot get it.
find_tool_source() {
    case $1 in
    promtool | nginx | caddy | sshd) if has_apt; then echo "Debian's package, unpacked"; fi ;;
    gitea | ipfs | actionlint | node) if has micromamba; then echo conda-forge; fi ;;
    syncthing) if has micromamba; then echo conda-forge; elif has_apt; then echo "Debian's package, unpacked"; fi ;;
    cargo-nextest | cargo-deny) if has micromamba; then echo conda-forge; else echo crates.io; fi ;;
    pjdfstest | fsx | cargo-fuzz) echo crates.io ;;
    cellfs-playwright | cellfs-biome) if has micromamba || is_tool_installed node; then echo npm; fi ;;
    openapi-python-client | duckdb | ruff | mypy) if has_apt || has python3; then echo PyPI; fi ;;
    esac
}

# plan_tools NAME...: adds the missing tools to $plan and to $missing_tools.
missing_tools=()
plan_tools() {
    local name source
    for name in "$@"; do
        if is_tool_installed "$name" || [[ " ${missing_tools[*]} " = *" $name "* ]]; then continue; fi
        source=$(find_tool_source "$name")
        if [ -n "$source" ]; then
            plan+=("$name from $source, in $test_tools")
            [[ $source != Debian* ]] || plan[-1]+='; apt installs any shared library that it lacks'
            missing_tools+=("$name")
        elif [ "$name" = node ]; then
            echo "The tests and lints of the web page need Node.js $NODE_VERSION or later. Install it, or micromamba."
        else
            echo "$name is not installed, and this script needs apt or micromamba to get it."
        fi
    done
}

# install_from_conda PROGRAM PACKAGE
install_from_conda() {
    local to=$test_tools/conda/$1
    rm -rf "$to"
    conda_create "$to" "$2" && link_tool "$to/bin/$1"
}

# install_crate NAME@VERSION: the tools are not worth optimizing, and share their compiled dependencies.
install_crate() {
    CARGO_PROFILE_DEV_DEBUG=0 CARGO_INCREMENTAL=0 cargo install --locked --debug --quiet --force \
        --root "$test_tools" --target-dir "$installer_caches/crates" "$1"
}

# install_from_pypi PROGRAM REQUIREMENT...
install_from_pypi() {
    local environment=$test_tools/python
    [ -x "$environment/bin/pip" ] || python3 -m venv "$environment"
    "$environment/bin/pip" install --quiet --no-cache-dir --no-compile --disable-pip-version-check "${@:2}"
    link_tool "$environment/bin/$1"
}

# install_from_npm OPTION...
install_from_npm() {
    install -D -m 644 "$WEB_LIST" "$test_tools/web/package.json"
    npm install --prefix "$test_tools/web" --cache "$installer_caches/npm" --no-update-notifier \
        --no-audit --no-fund --ignore-scripts --loglevel error "$@"
    cp "$WEB_LIST" "$test_tools/web/installed.json"
}

# Writes a script that starts the unpacked sshd, which the system knows nothing about.
unpack_sshd() {
    local root=$test_tools/debian options=() wrapper
    unpack_packages "$root" openssh-server libnss-wrapper
    # OpenSSH has split off these programs in its releases 9.8 and 10.0.
    [ ! -x "$root/usr/lib/openssh/sshd-session" ] || options+=("-oSshdSessionPath=$root/usr/lib/openssh/sshd-session")
    [ ! -x "$root/usr/lib/openssh/sshd-auth" ] || options+=("-oSshdAuthPath=$root/usr/lib/openssh/sshd-auth")
    wrapper=("$root"/usr/lib/*/libnss_wrapper.so)
    printf '%s\n' 'root:*:0:0:root:/root:/bin/bash' 'sshd:*:65533:65534::/run/sshd:/usr/sbin/nologin' >"$root/passwd"

    install -D -m 755 /dev/stdin "$test_tools/bin/sshd" <<END
#!/bin/bash
# Under root, sshd drops its privileges to the user sshd, in an empty directory that goes with the next boot.
if [ "\$EUID" = 0 ]; then
    mkdir -p /run/sshd
    getent passwd sshd >/dev/null ||
        export LD_PRELOAD=${wrapper[0]@Q} NSS_WRAPPER_PASSWD=${root@Q}/passwd NSS_WRAPPER_GROUP=/etc/group
fi
exec ${root@Q}/usr/sbin/sshd ${options[*]@Q} "\$@"
END
}

install_tool() {
    local root=$test_tools/debian
    if [[ $1 =~ ^(nginx|sshd)$ ]] && [ -x "/usr/sbin/$1" ]; then
        link_tool "/usr/sbin/$1"
        return
    fi

    say "$1: installing it in $test_tools"
    case $1 in
    promtool)
        # Debian 12 has promtool only in the package of the Prometheus server.
        apt-cache show prometheus >/dev/null 2>&1 || update_apt
        if [ -n "$(apt-cache show promtool 2>/dev/null)" ]; then
            unpack_packages "$root" promtool
        else
            unpack_packages "$root" prometheus
        fi
        link_tool "$root/usr/bin/promtool"
        ;;
    nginx)
        unpack_packages "$root" nginx
        link_tool "$root/usr/sbin/nginx"
        ;;
    caddy)
        unpack_packages "$root" caddy
        link_tool "$root/usr/bin/caddy"
        ;;
    sshd) unpack_sshd ;;
    syncthing)
        # Debian 12 has only Syncthing 1.
        if ! { has micromamba && install_from_conda syncthing syncthing=2; }; then
            unpack_packages "$root" syncthing
            link_tool "$root/usr/bin/syncthing"
        fi
        ;;
    node) install_from_conda node "nodejs=$NODE_VERSION" && link_tool "$test_tools/conda/node/bin/npm" ;;
    gitea) install_from_conda gitea gitea=1.25 || echo 'conda-forge did not deliver Gitea.' ;;
    ipfs) install_from_conda ipfs kubo=0.40 || echo 'conda-forge did not deliver Kubo.' ;;
    actionlint) install_from_conda actionlint actionlint || echo 'conda-forge did not deliver actionlint.' ;;
    pjdfstest) install_crate pjdfstest@0.2.2 ;;
    fsx) install_crate fsx@0.3.2 ;;
    cargo-fuzz) install_crate cargo-fuzz@0.13.2 ;;
    # The builds of conda-forge save minutes of compiling.
    cargo-nextest) { has micromamba && install_from_conda "$1" "$1"; } || install_crate cargo-nextest@0.9.155 ;;
    cargo-deny) { has micromamba && install_from_conda "$1" "$1"; } || install_crate cargo-deny@0.22.3 ;;
    cellfs-playwright)
        install_from_npm --omit=dev
        link_tool "$test_tools/web/node_modules/.bin/playwright-core" cellfs-playwright
        ;;
    cellfs-biome)
        install_from_npm --include=dev
        link_tool "$test_tools/web/node_modules/.bin/tsc" cellfs-tsc
        link_tool "$test_tools/web/node_modules/.bin/biome" cellfs-biome
        ;;
    # The generator formats its code with ruff.
    openapi-python-client) install_from_pypi "$1" openapi-python-client==0.29.1 requests==2.34.2 ruff==0.17.9 ;;
    duckdb) install_from_pypi duckdb duckdb-cli==2.0.1 ;;
    ruff) install_from_pypi ruff ruff==0.17.9 ;;
    mypy) install_from_pypi mypy mypy==2.5.0 ;;
    esac
}

install_missing_tools() {
    local name
    for name in "${missing_tools[@]}"; do install_tool "$name"; done
    rm -rf "$installer_caches"
}
