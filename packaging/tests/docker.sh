# shellcheck shell=bash
# Starts a Docker daemon in the namespaces of a part, and builds the image `cellfs`.
# shellcheck source=packaging/tests/lab.sh
. packaging/tests/lab.sh

export DOCKER_HOST=unix:///run/docker.sock

show_logs() {
    local name
    grep -v 'level=info\|level=warning' "$work/dockerd.log" | tail -n 20 || true
    for name in $(timeout 20 docker ps -a --format '{{.Names}}'); do
        printf '\n---- %s\n' "$name"
        timeout 20 docker logs --tail 40 "$name" || true
    done
}

address_of() { docker inspect -f '{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}' "$1"; }
# status_of CONTAINER FILTER: applies a filter of jq to the node's status.
status_of() { docker exec "$1" cellfs status --json | jq -r "$2"; }
connected_peers() { status_of "$1" '[.peers[] | select(.state == "connected")] | length'; }
# A node prints its id when all its servers listen.
has_started() { docker logs "$1" | grep '^node '; }
wait_for_node() { wait_until has_started "$1"; }

# expect_clean_log CONTAINER SECRET: the log has no secret, no ticket and no URL with a token.
expect_clean_log() {
    local log
    log=$(docker logs "$1" 2>&1)
    [ -n "$log" ] || fail "$1 has an empty log"
    expect_not_in "$2" "$log"
    expect_failure grep -E 'cellfs1[a-z0-9]{20}|://[^/ ]*:[^/ ]{16,}@' <<<"$log"
}

step 'Docker starts'
# The daemon must neither read nor write the settings of a Docker on this machine.
[ ! -d /etc/docker ] || mount -t tmpfs tmpfs /etc/docker
[ ! -d /opt ] || mount -t tmpfs tmpfs /opt
echo '{}' >"$work/daemon.json"
# Deleting the images from a disk can take as long as the test.
mkdir "$work/docker"
mount -t tmpfs tmpfs "$work/docker"
dockerd --config-file "$work/daemon.json" --data-root "$work/docker" --host "$DOCKER_HOST" >"$work/dockerd.log" 2>&1 &
wait_until docker info

step 'the image builds from a finished program'
docker import "$prepared/docker.tar" base >/dev/null
install -D "$prepared/cellfs" target/packages/cellfs
# BuildKit needs a plugin of the client, and the older builder is the stricter one.
DOCKER_BUILDKIT=0 docker build --network none -t cellfs \
    --build-arg BASE=base --build-arg PROGRAM=target/packages/cellfs . >"$work/build.log" 2>&1 ||
    fail "$(cat "$work/build.log")"
