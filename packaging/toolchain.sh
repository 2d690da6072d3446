# shellcheck shell=bash
# Chooses the tools for a processor and a glibc, and checks what a program needs. Source it after common.sh.
# An ARCH is a name as `uname -m` prints it.

OLD_GLIBC=2.28

rust_target() { echo "$1-unknown-linux-gnu"; }

debian_architecture() {
    case $1 in
    x86_64) echo amd64 ;;
    aarch64) echo arm64 ;;
    *) dpkg --print-architecture ;;
    esac
}

# program_architecture FILE
program_architecture() {
    local header
    header=$(LC_ALL=C readelf --file-header "$1") || die "$1 is not a Linux program."
    case $header in
    *Machine:*X86-64*) echo x86_64 ;;
    *Machine:*AArch64*) echo aarch64 ;;
    *) uname -m ;;
    esac
}

# use_c_compiler ARCH PREFIX: makes Cargo compile C and link with the programs PREFIXgcc and PREFIXar.
use_c_compiler() {
    local target
    target=$(rust_target "$1" | tr - _)
    export "CARGO_TARGET_${target^^}_LINKER=${2}gcc" "CC_$target=${2}gcc" "AR_$target=${2}ar"
}

# add_rust_target ARCH
add_rust_target() {
    local target
    target=$(rust_target "$1")
    [ -d "$(rustc --print target-libdir --target "$target")" ] || rustup target add "$target" ||
        die "Rust lacks the target $target. Install it, and run the script again."
}

# debian_cross_compiler ARCH: installs and selects Debian's cross compiler.
debian_cross_compiler() {
    packages "gcc-${1/_/-}-linux-gnu" "libc6-dev-$(debian_architecture "$1")-cross"
    use_c_compiler "$1" "$1-linux-gnu-"
}

# old_glibc_toolchain ARCH: installs a C compiler and the old glibc from conda-forge.
# Sets $toolchain to their directory, and $sysroot to the root of that glibc.
old_glibc_toolchain() {
    local platform=linux-${1/x86_64/64} wanted
    wanted=("gcc_impl_$platform" "sysroot_$platform=$OLD_GLIBC")
    toolchain=$(realpath -m "${CARGO_TARGET_DIR:-target}/glibc-$OLD_GLIBC-${1/aarch64/arm64}")
    # shellcheck disable=SC2034 # The callers read it.
    sysroot=$toolchain/$1-conda-linux-gnu/sysroot
    # The list is written last, so an installation that was interrupted starts again.
    [ "$(cat "$toolchain/installed" 2>/dev/null)" != "${wanted[*]}" ] || return 0

    command -v micromamba >/dev/null ||
        die "The tools for glibc $OLD_GLIBC come from conda-forge, and this machine lacks micromamba to install them.
Put micromamba on the PATH (https://mamba.readthedocs.io), or leave out --glibc to build for a newer glibc."
    confirm "${wanted[*]} from conda-forge, in $toolchain"
    say "conda-forge: installing ${wanted[*]} in $toolchain"
    rm -rf "$toolchain"
    conda_create "$toolchain" "${wanted[@]}"
    # conda-forge's compiler would make every program search for its libraries in $toolchain.
    sed -i 's/-rpath [^ }]*//g' "$toolchain/lib/gcc/$1-conda-linux-gnu"/*/specs
    echo "${wanted[*]}" >"$toolchain/installed"
}

# Prints the directory with the libgcc_s.so.1 of $toolchain for this ARCH.
old_libgcc_directory() { dirname "$("$toolchain/bin/$1-conda-linux-gnu-gcc" -print-file-name=libgcc_s.so.1)"; }

# glibc_versions FILE: prints the versions of glibc that the loader demands for a program, the newest last.
glibc_versions() {
    LC_ALL=C objdump -p "$1" | sed -n '/^Version References:/,$s/.* GLIBC_//p' | sort -uV
}

# check_glibc FILE VERSION: fails if the program would not start with that glibc.
check_glibc() {
    local newest symbols
    # Names such as GLIBC_ABI_DT_RELR sort after all numbers, so they fail too.
    newest=$({ glibc_versions "$1" && echo "$2"; } | sort -V | tail -n 1)
    [ "$newest" != "$2" ] || return 0
    symbols=$(objdump -T "$1" | awk -v version="GLIBC_$newest" 'index($0, version) && ++n <= 5 { printf " %s", $NF }')
    die "$1 needs GLIBC_$newest, which glibc $2 lacks.${symbols:+ Among the symbols are:$symbols}
Build the program with: packaging/build.sh --glibc $2"
}

# check_portable FILE: fails if the program needs more from a system than the packages declare.
check_portable() {
    local headers kind value alignment
    headers=$(LC_ALL=C objdump -p "$1")
    while read -r kind value _; do
        case $kind:$value in
        NEEDED:lib[cm].so.6 | NEEDED:libdl.so.2 | NEEDED:libpthread.so.0 | NEEDED:librt.so.1 | NEEDED:libutil.so.1) ;;
        NEEDED:ld-linux-* | NEEDED:libgcc_s.so.1) ;;
        NEEDED:*) die "$1 needs the library $value, which the packages do not declare." ;;
        RPATH:* | RUNPATH:*) die "$1 searches for its libraries in $value, which other machines do not have." ;;
        esac
    done <<<"$headers"

    # The pages of an arm64 kernel have 4, 16 or 64 KiB, and the kernel maps a segment only in whole pages.
    [ "$(program_architecture "$1")" = aarch64 ] || return 0
    alignment=$(sed -n 's/^ *LOAD .* align 2\*\*//p' <<<"$headers" | sort -n | sed -n 1p)
    [ "$alignment" -ge 16 ] ||
        die "$1 is aligned for pages of $((2 ** alignment / 1024)) KiB. Link it with -z max-page-size=65536."
}
