#!/usr/bin/env bash
# Builds the packages from one release build.
#
#   packaging/build.sh [--program FILE] [--out DIR] [--revision N] [deb|rpm|wheel|tar]...
#
#   --program FILE  packs this program instead of building one
#   --out DIR       default: target/packages
#   --revision N    counts the .deb and .rpm of one version; default: 1
#
# Without a format, all four are built. DIR also gets SHA256SUMS, and the bare program for the
# Dockerfile. MAINTAINER='Name <address>' names the maintainer in the packages.
set -euo pipefail
umask 022

usage() { sed -n '2,/^set /s/^# \?//p' "$0"; }

program='' out='' revision=1 formats=()
while [ $# != 0 ]; do
    case $1 in
    --program) program=$(realpath -e "${2:?--program needs a file}") && shift || exit 2 ;;
    --out) out=$(realpath -m "${2:?--out needs a directory}") && shift ;;
    --revision) revision=${2:?--revision needs a number} && shift ;;
    deb | rpm | wheel | tar) formats+=("$1") ;;
    -h | --help) usage && exit ;;
    *) usage >&2 && exit 2 ;;
    esac
    shift
done
[ ${#formats[@]} != 0 ] || formats=(deb rpm wheel tar)

cd "$(dirname "$0")/.."
# shellcheck source=packaging/common.sh
. packaging/common.sh
out=${out:-$PWD/target/packages}

tools=(strip:binutils python3:python3)
for format in "${formats[@]}"; do
    case $format in
    deb) tools+=(dpkg-shlibdeps:dpkg-dev) ;;
    rpm) tools+=(rpmbuild:rpm) ;;
    esac
done
programs "${tools[@]}"
[ -n "$program" ] || build_tools
rust
if [ -z "$program" ]; then
    say 'building cellfs'
    cargo build --profile dist --locked
    program=$(target_directory)/dist/cellfs
fi

scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
mkdir "$scratch/out"

# The scripts in packaging/formats read these variables.
VERSION=$("$program" --version | cut -d ' ' -f 2)
SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git log -1 --format=%ct 2>/dev/null || date +%s)}
export VERSION SOURCE_DATE_EPOCH REVISION=$revision
# Debian demands an address. The project has none, and the domain .invalid says so.
export MAINTAINER=${MAINTAINER:-The cellfs developers <nobody@cellfs.invalid>}

say "collecting the files of cellfs $VERSION"
packaging/formats/contents.sh "$program" "$scratch/contents"
for format in "${formats[@]}"; do
    say "packing: $format"
    case $format in
    wheel) python3 packaging/formats/wheel.py "$scratch/contents" "$scratch/out" ;;
    *) "packaging/formats/$format.sh" "$scratch/contents" "$scratch/$format" "$scratch/out" ;;
    esac
done

(cd "$scratch/out" && sha256sum cellfs* >SHA256SUMS)
# Packages of earlier runs would match the same patterns, and SHA256SUMS does not list them.
mkdir -p "$out"
rm -f "$out"/cellfs_*.deb "$out"/cellfs-*.{rpm,whl,tar.gz}
mv "$scratch"/out/* "$scratch/contents/bin/cellfs" "$out"
say "built in $out:"
cut -d ' ' -f 3 "$out/SHA256SUMS"
