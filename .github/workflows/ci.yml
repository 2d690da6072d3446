# Calls the scripts that also run on a developer's machine. No host has run this workflow yet.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

env:
  IS_FULL: ${{ github.event_name == 'schedule' || github.event_name == 'workflow_dispatch' }}

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    container:
      # The tests of the packages need Debian. The tests mount, and create namespaces and cgroups.
      image: debian:bookworm
      options: --privileged --init
      # The nodes need a real file system, which the container's overlay is not.
      volumes:
        - /tmp
        - /var/tmp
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

      # Gitea, Kubo and actionlint come from conda-forge.
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none

      - name: Run the lints and the everyday suite
        if: env.IS_FULL == 'false'
        run: .ci/run

      - name: Run all tests
        if: env.IS_FULL == 'true'
        run: packaging/test.sh --full
