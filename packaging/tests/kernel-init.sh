#!/bin/busybox sh
# shellcheck shell=sh
# The first process of the machine with Linux 6.1. Its root is that of the host, below a layer in memory.
set -e
export PATH=/bin
/bin/busybox --install -s /bin
mkdir -p /dev /host /changes /new
mount -t devtmpfs devtmpfs /dev
for module in "/modules/$(uname -r)"/*; do insmod "$module"; done

mount -t 9p -o ro,trans=virtio,version=9p2000.L,cache=loose,msize=512000 host /host
mount -t tmpfs -o mode=755 tmpfs /changes
mkdir /changes/upper /changes/work
mount -t overlay -o lowerdir=/host,upperdir=/changes/upper,workdir=/changes/work overlay /new

mount --move /dev /new/dev
mkdir /new/dev/pts /new/dev/shm /new/cellfs-test
mount -t devpts devpts /new/dev/pts
mount -t tmpfs tmpfs /new/dev/shm
mount -t proc proc /new/proc
mount -t sysfs sysfs /new/sys
mount -t tmpfs -o mode=755 tmpfs /new/run
mount -t ext4 /new/dev/vda /new/cellfs-test
ip link set lo up
exec switch_root /new /bin/bash /cellfs-test/kernel.sh
