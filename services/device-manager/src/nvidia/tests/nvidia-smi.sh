#!/bin/sh
# Stands in for nvidia-smi in a made tree with one GPU, whose minor number is 2. Its state is in the tree's `smi`.
root=${0%/run/corten/layers/*}
cd "$root/smi" || exit 9
mig=$root/proc/driver/nvidia/capabilities/gpu2/mig
echo "$*" | sed 's/ -i 0000:01:00.0$//; s/^--query.*/query/' >> calls
[ -e "$LD_LIBRARY_PATH/libnvidia-ml.so.1" ] || exit 12
[ -e lost ] && echo "No devices were found" && exit 6

any() {
    [ -e "$1" ] || { echo "No instances found: Not Found"; exit 6; }
}

case "$1 $2" in
"-pm 1") sed -i 's/GPU-?.*/GPU-1234/' "$root"/proc/driver/nvidia/gpus/*/information ;;
--query*) echo "$(cat mode), 40960" ;;
"-mig 0") echo Disabled > mode ;;
"-mig 1") [ -e busy ] || echo Enabled > mode ;;
"mig -dci") any "$mig"/gi1/ci0; rm -r "$mig"/gi*/ci0 ;;
"mig -dgi") any "$mig"/gi1; rm -r "$mig"/gi* ;;
"mig -lgi")
    any "$mig"/gi1
    for instance in "$mig"/gi*; do
        echo "|   0  MIG $(cat "$instance/profile")          9        ${instance##*/gi}          0:4     |"
    done ;;
"mig -cgi")
    id=0
    for profile in $(echo "$3" | tr , ' '); do
        [ "$profile" = 1g.1gb ] && echo "Failed to create GPU instances: Invalid Argument" && exit 2
        id=$((id + 1))
        mkdir -p "$mig/gi$id/ci0"
        echo "$profile" > "$mig/gi$id/profile"
        echo "DeviceFileMinor: $((273 + 9 * id))" > "$mig/gi$id/access"
        echo "DeviceFileMinor: $((274 + 9 * id))" > "$mig/gi$id/ci0/access"
        echo "Successfully created GPU instance ID  $id on GPU  0 using profile MIG $profile (ID  9)"
    done ;;
*) exit 2 ;;
esac
