# shellcheck shell=bash
# Tests the image and compose.yaml, with the commands of docs/operators/containers.md.
# shellcheck source=packaging/tests/docker.sh
. packaging/tests/docker.sh

nodes=(node-one node-two node-three)

# Debian has Compose as a program of its own.
docker() {
    if [ "$1" = compose ]; then
        docker-compose "${@:2}" >"$work/compose.log" 2>&1 || fail "docker $*"$'\n'"$(cat "$work/compose.log")"
    else
        command docker "$@"
    fi
}
container_of() { docker ps -aq --filter "label=com.docker.compose.service=$1"; }
health_of() { docker inspect -f '{{.State.Health.Status}}' "$1"; }

run_section() {
    local commands
    commands=$(section containers.md "$1")
    eval "$commands" >/dev/null
}

# push URL TEXT: pushes a new repository whose file `f` holds the text.
push() {
    local dir
    dir=$(mktemp -d -p "$work")
    git init -q -b main "$dir"
    echo "$2" >"$dir/f"
    git -C "$dir" add f
    git -C "$dir" commit -q -m "$2"
    git -C "$dir" push -q "$1" main
}

wait_for_cell() {
    local node
    for node in "${nodes[@]}"; do
        wait_for_node "$(container_of "$node")"
        wait_until prints 2 connected_peers "$(container_of "$node")"
    done
}

# Prints each node's name, id, cell, number of peers and host key.
identities() {
    local node
    for node in "${nodes[@]}"; do
        status_of "$(container_of "$node")" '"\(.name) \(.node) \(.cell) \(.peers | length)"'
        docker exec "$(container_of "$node")" cellfs ssh host-key
    done
}

expect_one_cell() {
    local node cell
    wait_for_cell
    cell=$(status_of "$(container_of node-one)" .cell)
    for node in "${nodes[@]}"; do
        expect "$node $cell 2" status_of "$(container_of "$node")" '"\(.name) \(.cell) \(.peers | length)"'
    done
}

# wait_for_file VOLUME TEXT
wait_for_file() {
    local node
    for node in "${nodes[@]}"; do
        wait_until prints "$2" docker exec "$(container_of "$node")" cat "/srv/cellfs/$1/f"
    done
}

test_compose() {
    local node one before health_check
    step 'three nodes that start together form one cell'
    run_section 'Three nodes with Compose'
    expect_one_cell
    push ssh://git@127.0.0.1:2221/my-data first
    wait_for_file my-data first

    step 'the nodes are healthy, and their logs hold no secret'
    for node in "${nodes[@]}"; do
        wait_until prints healthy health_of "$(container_of "$node")"
        expect_clean_log "$(container_of "$node")" "$(sed -n 's/^CELLFS_SECRET=//p' .env)"
    done

    step 'an orphan is reaped'
    one=$(container_of node-one)
    wait_until docker exec "$one" test ! -e "/proc/$(docker exec "$one" sh -c 'sleep 0.2 >/dev/null 2>&1 & echo $!')"

    step 'a node stops cleanly, and the others pass the health check while it is missing'
    docker compose stop node-three
    expect 0 docker inspect -f '{{.State.ExitCode}}' "$(container_of node-three)"
    wait_until docker exec "$one" sh -c 'cellfs status --check; [ $? = 6 ]'
    health_check=$(docker inspect -f '{{index .Config.Healthcheck.Test 1}}' cellfs)
    docker exec "$one" sh -c "$health_check" >/dev/null 2>&1
    docker compose start node-three
    wait_for_cell

    step 'new containers keep names, identities, host keys and files, even with an emptied checkout'
    before=$(identities)
    docker compose down
    docker volume rm source_files-two >/dev/null
    docker compose up -d
    wait_for_cell
    expect "$before" identities
    wait_for_file my-data first

    step 'nodes that start apart, and take pushes alone, form one cell'
    docker compose down -v
    rm ~/.ssh/known_hosts
    docker compose up -d node-three
    wait_for_node "$(container_of node-three)"
    push ssh://git@127.0.0.1:2223/early-three three
    docker compose stop node-three
    docker compose up -d node-two
    wait_for_node "$(container_of node-two)"
    push ssh://git@127.0.0.1:2222/early-two two
    docker compose up -d
    expect_one_cell
    wait_for_file early-three three
    wait_for_file early-two two
    docker compose down -v
}

# expect_push_works CONTAINER
expect_push_works() {
    wait_for_node "$1"
    rm -f ~/.ssh/known_hosts
    push "git@$(address_of "$1"):to-$1" "$1"
    wait_until prints "$1" docker exec "$1" cat "/root/.cellstate/to-$1/f"
}

test_variants() {
    step 'a command runs in place of a node, and a short secret is refused'
    expect "$("$prepared/cellfs" --version)" docker run --rm cellfs --version
    expect_in cellfs "$(docker run --rm cellfs version)"
    expect 2 docker wait "$(docker run -d --name short -e CELLFS_SECRET=short cellfs)"

    step 'without any argument, a node runs and becomes healthy'
    docker run -d --name bare --health-interval 1s --health-start-period 1s --health-retries 1 cellfs >/dev/null
    wait_until prints healthy health_of bare
    expect_clean_log bare "$CELLFS_SECRET"

    step 'a container whose node does not answer becomes unhealthy'
    docker exec bare sh -c 'rm "$CELLFS_STATE/control.sock"'
    wait_until prints unhealthy health_of bare

    step 'empty variables switch SSH and the checkout off'
    docker run -d --name off -e CELLFS_SSH_LISTEN= -e CELLFS_CHECKOUT= cellfs >/dev/null
    wait_for_node off
    docker exec off cellfs volume create unseen >/dev/null
    expect_failure docker exec off grep -q ':0016 ' /proc/net/tcp /proc/net/tcp6
    expect '' docker exec off ls -A /srv/cellfs
    docker rm -f -v short bare off >/dev/null

    step 'a node runs as an ordinary user, without capabilities, on a read-only root'
    run_section 'Fewer privileges'
    expect_push_works locked
    expect 1000 docker exec locked stat -c %u /var/lib/cellfs/state
    expect locked docker run --rm --user 2000 -v locked-files:/data:ro --entrypoint cat cellfs /data/to-locked/f

    step 'a node with its state on a noexec tmpfs, and its secret and key in files, joins and takes a push'
    mkdir "$work/secrets"
    echo "$CELLFS_SECRET" >"$work/secrets/secret"
    ssh-keygen -q -t ed25519 -N '' -f "$work/second-key"
    cp "$work/second-key.pub" "$work/secrets/key"
    chown -R 1000 "$work/secrets"
    chmod 600 "$work/secrets/secret"
    docker run -d --name memory --cap-drop ALL --user 1000 --read-only --tmpfs /var/lib/cellfs --tmpfs /srv/cellfs \
        -v "$work/secrets:/run/secrets:ro" -e CELLFS_SECRET_FILE=/run/secrets/secret -e CELLFS_SSH_KEY_FILE=/run/secrets/key \
        cellfs --join "$(address_of locked)" >/dev/null
    expect_in noexec "$(docker exec memory grep ' /var/lib/cellfs ' /proc/mounts)"
    GIT_SSH_COMMAND="ssh -o IdentitiesOnly=yes -i $work/second-key" expect_push_works memory
    wait_until prints memory docker exec locked cat /srv/cellfs/to-memory/f
    docker rm -f -v locked memory >/dev/null
}

test_fuse() {
    step 'with FUSE, the host and other containers share the folder'
    run_section 'Mount the folder'
    wait_until mountpoint -q /srv/shared/cell
    wait_for_node folder
    docker run -d --name consumer -v /srv/shared:/data:rslave --no-healthcheck --entrypoint sleep cellfs infinity >/dev/null
    rm -f ~/.ssh/known_hosts
    push "git@$(address_of folder):my-data" pushed
    wait_until prints pushed cat /srv/shared/cell/f
    echo host >/srv/shared/cell/from-host
    expect host docker exec consumer cat /data/cell/from-host
    docker exec consumer sh -c 'echo consumer >/data/cell/from-consumer && sync /data/cell/from-consumer'
    expect consumer cat /srv/shared/cell/from-consumer

    step 'a signal ends the wait of a program on the host for a lock'
    exec 8>/srv/shared/cell/lock
    flock 8
    expect_failure timeout -s KILL 60 flock -w 1 /srv/shared/cell/lock true 8>&-
    exec 8>&-

    step 'after a kill, the container starts again, and the folder returns for all'
    docker kill folder >/dev/null
    docker wait folder >/dev/null
    expect_in 'not connected' "$(ls /srv/shared/cell 2>&1)"
    docker start folder >/dev/null
    wait_until prints consumer cat /srv/shared/cell/from-consumer
    expect consumer docker exec consumer cat /data/cell/from-consumer
    expect fuse.cellfs findmnt -n -o FSTYPE /srv/shared/cell

    step 'a stop removes the folder from the host'
    docker stop -t 45 folder >/dev/null
    expect 0 docker inspect -f '{{.State.ExitCode}}' folder
    expect_failure findmnt /srv/shared/cell

    step 'with the device but without SYS_ADMIN, the error names what is missing'
    docker run -d --name no-admin --device /dev/fuse cellfs >/dev/null
    expect 1 timeout 120 docker wait no-admin
    expect_in SYS_ADMIN "$(docker logs no-admin 2>&1)"
}

test_compose
CELLFS_SECRET=$(head -c 24 /dev/urandom | base64) CELLFS_SSH_KEY=$(cat ~/.ssh/id_ed25519.pub)
export CELLFS_SECRET CELLFS_SSH_KEY
test_variants
test_fuse
