#!/usr/bin/env bash
# Adding a TPM to a QEMU machine turns off ACPI, if the kernel is started unpacked (PVH) with an initrd.
#
# Seen with QEMU 10.0.2, SeaBIOS 1.16.3, swtpm 0.7.1 and Linux 6.1.
#
# Expected: a kernel finds the same machine whether `-kernel` names its bzImage or the ELF file inside it.
# Seen:     with a TPM, the ELF file boots on with "ACPI: Interpreter disabled", and so without the devices that
#           ACPI describes. QEMU says nothing. The bzImage is right, and so is the ELF file without a TPM.
#
# Why: the initrd ends at a fixed distance from the top of the memory. With a TPM the firmware's tables begin below
# that, and the initrd is copied over them: the kernel's log shows the root table at an address within the initrd.
#
# Needs Debian 12 with backports, QEMU's and swtpm's libraries, python3 and lz4. Fails if the behaviour has changed.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
qemu=1:10.0.2+ds-2+deb13u1~bpo12+1
apt-get download -o APT::Sandbox::User=root qemu-system-{x86,common,data}=$qemu seabios=1.16.3-2~bpo12+1 \
    swtpm=0.7.1-1.3 linux-image-6.1.0-59-cloud-amd64=6.1.195-1 >/dev/null
for package in *.deb; do
    dpkg-deb --fsys-tarfile "$package" | tar -x --exclude='./lib/modules'
done
mv boot/vmlinuz-* bzImage
python3 - <<'PYTHON' | lz4 -d >vmlinux
import struct, sys
image = open("bzImage", "rb").read()
offset, length = struct.unpack_from("<II", image, 0x248)
start = (image[0x1F1] + 1) * 512 + offset
sys.stdout.buffer.write(image[start : start + length - 4])
PYTHON
head -c 4M /dev/zero >initrd

changed=0
# boot KERNEL tpm|none SEEN
boot() {
    local tpm=() now
    if [ "$2" = tpm ]; then
        usr/bin/swtpm socket --tpm2 --daemon --terminate --tpmstate "dir=$folder" \
            --ctrl "type=unixio,path=$folder/$1.tpm"
        tpm=(-chardev "socket,id=c,path=$1.tpm" -tpmdev emulator,id=t,chardev=c -device tpm-tis,tpmdev=t)
    fi
    # The boot ends by itself, for lack of a root file system.
    timeout 120 usr/bin/qemu-system-x86_64 -L usr/share/qemu -L usr/share/seabios -machine q35 -m 512 -nodefaults \
        -display none -serial file:log -no-reboot -kernel "$1" -initrd initrd \
        -append 'console=ttyS0 panic=-1' "${tpm[@]}"
    now=$(grep -aoP 'ACPI: Interpreter \K\w+' log)
    echo "$1, $2: expected ACPI enabled, seen $now"
    [ "$now" = "$3" ] || changed=1
}
boot vmlinux none enabled
boot bzImage tpm enabled
boot vmlinux tpm disabled
[ $changed = 0 ] || { echo "the behaviour has changed"; exit 1; }
