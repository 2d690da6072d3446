#!/bin/sh
# The first process of the emulated arm64 machine. Only /var/lib is on a disk, and lasts across boots.
set -e
export PATH=/usr/bin:/usr/sbin
/usr/bin/busybox --install -s /usr/bin
mkdir -p /proc /sys /dev /run /tmp /srv /etc/dropbear
mount -t proc proc /proc
mount -t sysfs sysfs /sys
mount -t devtmpfs devtmpfs /dev
for module in "/modules/$(uname -r)"/*; do insmod "$module"; done
mount -t ext4 /dev/vda /var/lib

hostname pi
ip link set lo up
ip address add 10.0.0.2/24 dev eth0
ip link set eth0 up
dropbearkey -t ed25519 -f /etc/dropbear/dropbear_ed25519_host_key
dropbear -E -s
# The shell reaps the orphans of the machine while it waits.
while :; do sleep 1000; done
