#!/bin/sh
# Stands in for modprobe in a made tree.
cd "${0%/sbin/*}" || exit 1
echo "modprobe $*" >> smi/calls
[ -e smi/no-uvm ] && echo "module $1 is not in this image" >&2 && exit 1
sed -i "2i 511 $1" proc/devices
