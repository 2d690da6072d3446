#!/usr/bin/env bash
# Builds and runs the example of docs/programs/gossip-library.md in a crate outside this checkout: from a git
# URL, and from the packaged crates. Uses the committed files. Prints the time of the cold build.
#
#   packaging/check-library.sh
set -euo pipefail
cd "$(dirname "$0")/.."
# shellcheck source=packaging/common.sh
. packaging/common.sh
expect_operands 0 0 "$@"
rust

dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
export CARGO_TARGET_DIR=$dir/target

# A new repository, because cargo cannot fetch from a shallow one.
mkdir "$dir/cellfs"
git archive HEAD | tar -x -C "$dir/cellfs"
cd "$dir/cellfs"
git init -q -b main
git add .
git -c user.name=check -c user.email=check@example.invalid commit -q -m 'The committed files'

block() { sed -n "/^\`\`\`$1/,/^\`\`\`\$/{/^\`\`\`/!p}" "$dir/cellfs/docs/programs/gossip-library.md"; }

# run SOURCE [MANIFEST-LINE...]
run() {
    mkdir -p "$dir/user/src"
    cd "$dir/user"
    block rust >src/main.rs
    {
        printf '[package]\nname = "user"\nedition = "2024"\n'
        block toml | sed "s|git = \"[^\"]*\"|$1|"
        printf '%s\n' "${@:2}"
    } >Cargo.toml
    cp "$dir/cellfs/Cargo.lock" .
    cargo fetch --quiet
    if cargo tree --prefix none | grep -E '^(fuser|gix-odb|iroh) '; then
        echo 'the library must not depend on the crates above' >&2
        exit 1
    fi
    local start=$SECONDS
    RUSTFLAGS='-D warnings' cargo build --quiet
    echo "built in $((SECONDS - start)) s with $1"
    timeout 120 "$CARGO_TARGET_DIR/debug/user" | tee output
    grep -q 'confirmed by 2 members' output
    grep -q 'sent Commit { key: "answer", value: 42 }' output
}

run "git = \"file://$dir/cellfs\""

cd "$dir/cellfs"
cargo package --quiet --no-verify
for crate in "$CARGO_TARGET_DIR"/package/*.crate; do tar -xzf "$crate" -C "$dir"; done
patches=()
for crate in "$dir"/cellfs-[a-z]*; do
    patches+=("$(basename "${crate%-*}") = { path = \"$crate\" }")
done
run "path = \"$(echo "$dir"/cellfs-[0-9]*)\"" '[patch.crates-io]' "${patches[@]}"
