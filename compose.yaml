# A cell of three nodes. docs/operators/containers.md shows how to build the image and start them.

x-node: &node
  image: cellfs
  command: ["--join", "node-one,node-two,node-three"]
  environment:
    CELLFS_SECRET: ${CELLFS_SECRET:?set it to a random text of at least 20 characters}
    CELLFS_SSH_KEY: ${CELLFS_SSH_KEY:?set it to your public SSH key}
  restart: unless-stopped
  # On SIGTERM a node commits its journals and tells its peers, which can take 30 s.
  stop_grace_period: 45s

# A node's identity is in its state volume, and its name is the host name. Both outlast the container.
services:
  node-one:
    <<: *node
    hostname: node-one
    ports: ["127.0.0.1:2221:22"]
    volumes: ["state-one:/var/lib/cellfs", "files-one:/srv/cellfs"]
  node-two:
    <<: *node
    hostname: node-two
    ports: ["127.0.0.1:2222:22"]
    volumes: ["state-two:/var/lib/cellfs", "files-two:/srv/cellfs"]
  node-three:
    <<: *node
    hostname: node-three
    ports: ["127.0.0.1:2223:22"]
    volumes: ["state-three:/var/lib/cellfs", "files-three:/srv/cellfs"]

volumes:
  state-one:
  state-two:
  state-three:
  files-one:
  files-two:
  files-three:
