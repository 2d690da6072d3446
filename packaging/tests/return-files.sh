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

list_files_of_root() {
    [ ${#directories[@]} = 0 ] ||
        find -H "${directories[@]}" -xdev -ignore_readdir_race -uid 0 -print0 | LC_ALL=C sort --zero-terminated
}

# The files that root has already stay root's, even if they change meanwhile.
earlier=$(mktemp)
list_files_of_root >"$earlier"
return_files() {
    list_files_of_root | LC_ALL=C comm --zero-terminated -13 "$earlier" - |
        xargs --null --no-run-if-empty chown --no-dereference "$owner"
    rm "$earlier"
}
trap 'PATH=/usr/bin:/bin return_files' EXIT
# With a handler, bash lets the command end before it returns the files.
trap 'exit 130' INT TERM HUP
"$@"
