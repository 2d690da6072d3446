# shellcheck shell=bash
# rpm.sh CONTENTS SCRATCH OUT: builds the RPM package.
set -euo pipefail
contents=$1 scratch=$2 out=$3

bash packaging/formats/system-root.sh "$contents" "$scratch/root"
rpmbuild -bb --quiet ${TARGET:+--target "$ARCH-linux"} \
    --define "_topdir $scratch" \
    --define "_dbpath $scratch/database" \
    --define '_buildhost localhost' \
    --define "cellfs_root $scratch/root" \
    --define "cellfs_version $VERSION" \
    --define "cellfs_revision $REVISION" \
    --define "cellfs_maintainer $MAINTAINER" \
    --define "cellfs_date $(LC_ALL=C date -u -d "@$SOURCE_DATE_EPOCH" '+%a %b %d %Y')" \
    --define 'cellfs_description packaging/formats/description' \
    packaging/formats/cellfs.spec
mv "$scratch"/RPMS/*/*.rpm "$out"
