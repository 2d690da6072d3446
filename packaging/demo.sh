#!/usr/bin/env bash
# Runs the example of docs/operators/one-machine.md. A test checks that the page has all lines after
# the first blank.
set -euo pipefail
stop_node() { cellfs node stop --state "$1" 2>/dev/null || true; }
trap 'stop_node s1; stop_node s2' EXIT

# Start two nodes, each with its own state directory, folder and port.
cd "$(mktemp -d)" && mkdir folder1 folder2
cellfs mount folder1 --state s1 --listen 127.0.0.1:0 --name one
cellfs mount folder2 --state s2 --listen 127.0.0.1:0 --name two --join "$(cellfs invite --state s1)"

# A file written in one folder appears in the other.
echo 'written in folder 1' > folder1/hello.txt
until cat folder2/hello.txt 2>/dev/null; do sleep 0.1; done

# Clone from any node, and push to any node.
git clone -q "$(cellfs volume url --write --state s2)" clone
echo 'pushed by git' >> clone/hello.txt
git -C clone -c user.name=me -c user.email=me@example.org commit -q -a -m 'a line from git'
git -C clone push -q origin main
until grep 'pushed by git' folder1/hello.txt; do sleep 0.1; done

# Show the file's history, the node's status and the cell's members.
cellfs log hello.txt --state s1
cellfs status --state s1
cellfs node list --state s2

# Unmount the folders and stop both nodes.
cellfs node stop --state s1
cellfs node stop --state s2
