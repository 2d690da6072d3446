# Builds the packages for a tag such as v1.2.3, and attaches them to the release of that tag. No host has run this
# workflow yet.
name: Release

on:
  push:
    tags: ["v[0-9]*"]

permissions:
  contents: read

jobs:
  build:
    strategy:
      matrix:
        arch: [x86_64, arm64]
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    container: debian:bookworm
    steps:
      - name: Install what the actions need
        run: |
          apt-get update -q
          apt-get install -q -y --no-install-recommends bzip2 ca-certificates git

      - uses: actions/checkout@v7
        with:
          persist-credentials: false

      - name: Let root use the clone
        run: git config --global safe.directory "$GITHUB_WORKSPACE"

      - name: Compare the tag with the version
        run: |
          version=$(sed -n 's/^version = "\(.*\)"$/\1/p' Cargo.toml)
          if [ "$GITHUB_REF_NAME" != "v$version" ]; then
            echo "The tag is $GITHUB_REF_NAME, but Cargo.toml has the version $version. Push the tag v$version instead."
            exit 1
          fi

      # The C compiler for glibc 2.28 comes from conda-forge.
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none

      - name: Build the packages
        run: packaging/build.sh --arch ${{ matrix.arch }} --glibc 2.28 --out target/packages

      - uses: actions/upload-artifact@v7
        with:
          name: packages-${{ matrix.arch }}
          # The pattern leaves out the bare program and SHA256SUMS, whose names are the same for both processors.
          path: target/packages/cellfs?*
          if-no-files-found: error

  publish:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    env:
      GH_TOKEN: ${{ github.token }}
      GH_REPO: ${{ github.repository }}
    steps:
      - uses: actions/download-artifact@v8
        with:
          merge-multiple: true

      - name: Attach the packages to the release
        run: |
          sha256sum cellfs* >SHA256SUMS
          if gh release view "$GITHUB_REF_NAME" >/dev/null 2>&1; then
            gh release upload "$GITHUB_REF_NAME" --clobber cellfs* SHA256SUMS
          else
            gh release create "$GITHUB_REF_NAME" --verify-tag --title "cellfs ${GITHUB_REF_NAME#v}" \
              --notes "CHANGELOG.md lists the changes." cellfs* SHA256SUMS
          fi
