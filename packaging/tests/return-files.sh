# shellcheck shell=bash
# return-files.sh OWNER DIR... -- COMMAND...: runs a command under sudo. Afterwards it gives the files that
# root has created in the directories to OWNER, so that the user can still build there and delete them.
set -euo pipefail
owner=$1 directories=()
shift
while [ "$1" != -- ]; do
    # A directory that all users share, such as a cargo home in /usr/local, stays as it is.
    if [ -d "$1" ] && [ "$(stat -L -c %u "$1")" = "${owner%:*}" ]; then directories+=("$1"); fi
    shift
done
shift

# The times of files come from a coarser clock.
start=$((EPOCHSECONDS - 1))
return_files() {
    [ ${#directories[@]} = 0 ] ||
        find -H "${directories[@]}" -xdev -ignore_readdir_race -uid 0 -newerct "@$start" \
            -execdir chown --no-dereference "$owner" {} +
}
trap 'PATH=/usr/bin:/bin return_files' EXIT
# With a handler, bash lets the command end before it returns the files.
trap 'exit 130' INT TERM HUP
"$@"
