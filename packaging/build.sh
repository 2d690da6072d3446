#!/usr/bin/env bash
# Builds the packages from one release build.
#
#   packaging/build.sh [OPTION]... [deb|rpm|wheel|tar]...
#
#   --arch NAME     x86_64 or arm64; default: the processor of this machine, or that of --program
#   --glibc 2.28    builds for systems with glibc 2.28 or later; needs micromamba, which installs
#                   the C compiler from conda-forge
#   --program FILE  packs this program instead of building one
#   --out DIR       default: target/packages; the values of --arch and --glibc are appended, as in
#                   target/packages-arm64-glibc-2.28
#   --revision N    counts the .deb and .rpm of one version; default: 1
#
# Without a format, all four are built. DIR also gets SHA256SUMS, and the bare program for the
# Dockerfile. MAINTAINER='Name <address>' names the maintainer in the packages.
set -euo pipefail
umask 022
cd "$(dirname "$0")/.."
# shellcheck source=packaging/common.sh
. packaging/common.sh

arch='' glibc='' program='' out='' revision=1 formats=()
while [ $# != 0 ]; do
    case $1 in
    --arch) arch=${2:?--arch needs x86_64 or arm64} && shift ;;
    --glibc) glibc=${2:?--glibc needs a version} && shift ;;
    --program) program=$(cd "$caller_directory" && realpath -e "${2:?--program needs a file}") && shift || exit 2 ;;
    --out) out=$(cd "$caller_directory" && realpath -m "${2:?--out needs a directory}") && shift ;;
    --revision) revision=${2:?--revision needs a number} && shift ;;
    deb | rpm | wheel | tar) formats+=("$1") ;;
    *) help_or_refuse "$1" ;;
    esac
    shift
done
[ ${#formats[@]} != 0 ] || formats=(deb rpm wheel tar)

# shellcheck source=packaging/toolchain.sh
. packaging/toolchain.sh

case $arch in
'') ;;
x86_64 | x86-64 | amd64) arch=x86_64 ;;
arm64 | aarch64) arch=aarch64 ;;
*) die "There is no build for --arch $arch. Use x86_64 or arm64." ;;
esac
[ "${glibc:-$OLD_GLIBC}" = "$OLD_GLIBC" ] ||
    die "There is no build for --glibc $glibc. Use $OLD_GLIBC, whose packages also run on every later version."
out=${out:-$PWD/target/packages${arch:+-${arch/aarch64/arm64}}${glibc:+-glibc-$glibc}}

# A build for the old glibc brings its own Rust.
if [ -z "$glibc" ]; then check_rust; fi
tools=(strip:binutils python3:python3)
for format in "${formats[@]}"; do
    case $format in
    deb) tools+=(dpkg-shlibdeps:dpkg-dev) ;;
    rpm) tools+=(rpmbuild:rpm) ;;
    esac
done
programs "${tools[@]}"

host=$(uname -m)
if [ -n "$program" ]; then
    found=$(program_architecture "$program")
    [ "${arch:-$found}" = "$found" ] || die "$program is a program for $found, and not for $arch."
    arch=$found
    [ -z "$glibc" ] || check_glibc "$program" "$glibc"
else
    arch=${arch:-$host}
    build_tools
fi

# The program writes its own manual pages and completions, so it has to run here. $runner starts it.
runner=() binutils=''
if [ "$arch" != "$host" ]; then
    programs "qemu-$arch:qemu-user"
    runner=("qemu-$arch")
fi
rust
[ -n "$program" ] || add_rust_target "$arch"
if [ -n "$glibc" ] && [ -z "$program" ]; then
    old_glibc_toolchain "$arch"
    binutils=$toolchain/bin/$arch-conda-linux-gnu-
    use_c_compiler "$arch" "$binutils"
    # With the old loader and libraries, each build also shows that the program starts on that glibc.
    runner+=("$sysroot/lib64/ld-$glibc.so" --library-path "$sysroot/lib64:$(old_libgcc_directory "$arch")")
elif [ "$arch" != "$host" ]; then
    packages "binutils-${arch/_/-}-linux-gnu" "libgcc-s1-$(debian_architecture "$arch")-cross"
    binutils=$arch-linux-gnu-
    runner+=(-L "/usr/$arch-linux-gnu")
    [ -n "$program" ] || debian_cross_compiler "$arch"
fi

# TARGET is empty for packages that fit this machine, whose own tools then know the dependencies.
TARGET=''
if [ "$arch" != "$host" ] || [ -n "$glibc" ]; then
    TARGET=$(rust_target "$arch")
fi
if [ -z "$program" ]; then
    say "building cellfs${TARGET:+ for $TARGET}"
    cargo build --profile dist --locked ${TARGET:+--target "$TARGET"}
    program=$(target_directory)/${TARGET:+$TARGET/}dist/cellfs
    [ -z "$glibc" ] || check_glibc "$program" "$glibc"
fi
[ -z "$TARGET" ] || check_portable "$program"

scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
mkdir "$scratch/out"

# The scripts in packaging/formats read these variables.
VERSION=$("${runner[@]}" "$program" --version | cut -d ' ' -f 2)
GLIBC=${glibc:-$(glibc_versions "$program" | sed -n '/^2\./p' | tail -n 1)}
SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git log -1 --format=%ct 2>/dev/null || date +%s)}
export VERSION GLIBC SOURCE_DATE_EPOCH TARGET ARCH=$arch REVISION=$revision STRIP=${binutils}strip
# Debian demands an address. The project has none, and the domain .invalid says so.
export MAINTAINER=${MAINTAINER:-The cellfs developers <nobody@cellfs.invalid>}

say "collecting the files of cellfs $VERSION for $ARCH and glibc $GLIBC"
bash packaging/formats/contents.sh "$program" "$scratch/contents" "${runner[@]}"
for format in "${formats[@]}"; do
    say "packing: $format"
    case $format in
    wheel) python3 packaging/formats/wheel.py "$scratch/contents" "$scratch/out" ;;
    *) bash "packaging/formats/$format.sh" "$scratch/contents" "$scratch/$format" "$scratch/out" ;;
    esac
done

(cd "$scratch/out" && sha256sum cellfs* >SHA256SUMS)
# Packages of earlier runs would match the same patterns, and SHA256SUMS does not list them.
mkdir -p "$out"
rm -f "$out"/cellfs_*.deb "$out"/cellfs-*.{rpm,whl,tar.gz}
mv "$scratch"/out/* "$scratch/contents/bin/cellfs" "$out"
say "built in $out:"
cut -d ' ' -f 3 "$out/SHA256SUMS"
