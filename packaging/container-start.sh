#!/bin/sh
# The entry point of the container. Flags start a node, and anything else is a command of cellfs.
set -eu
case ${1--} in
-h | --help | -V | --version | [!-]*) exec cellfs "$@" ;;
esac

# The defaults are variables, so that a flag overrides them. An empty variable switches one off.
export CELLFS_SSH_LISTEN="${CELLFS_SSH_LISTEN-:22}"
if [ -c /dev/fuse ]; then
    # mkdir fails on the dead mount of a killed node, which cellfs replaces.
    mkdir -p /mnt/cell 2>/dev/null || true
    set -- mount --foreground /mnt/cell "$@"
else
    export CELLFS_CHECKOUT="${CELLFS_CHECKOUT-/srv/cellfs}"
    set -- serve --foreground "$@"
fi
exec cellfs "$@"
