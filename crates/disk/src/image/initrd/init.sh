#!/bin/busybox sh
# First process of the machine: load the drivers of the root disk, wait for it, mount it, hand over.
bb=/bin/busybox
$bb mount -t devtmpfs -o mode=0755,nosuid dev /dev
$bb mount -t proc -o nosuid,nodev,noexec proc /proc
$bb mount -t sysfs -o nosuid,nodev,noexec sys /sys
$bb mount -t tmpfs -o mode=0755,nosuid,nodev run /run

set -f
read -r arguments </proc/cmdline
while read -r module options; do
    # The kernel leaves `module.option=value` on its command line to the program that loads the module.
    name=${module%.ko}
    for word in $arguments; do
        plain=${word//-/_}
        case $plain in
        "$name".*) options="$options ${word#*.}" ;;
        modprobe.blacklist=*) case ,${plain#*=}, in *,"$name",*) continue 2 ;; esac ;;
        esac
    done
    # A driver refuses if its hardware is absent.
    $bb insmod "/modules/$module" $options 2>/dev/null
done </modules/order

root=
init=/sbin/init
mode=ro
for word in $arguments; do
    case $word in
    root=*) root=${word#root=} ;;
    init=*) init=${word#init=} ;;
    rw) mode=rw ;;
    ro) mode=ro ;;
    esac
done

# Prints the first device whose ext4 superblock has the text $3 in the 16 bytes at offset $1, read with the
# format $2. Not every busybox has findfs.
find_superblock() {
    while read -r _ _ _ name; do
        [ -b "/dev/$name" ] || continue
        found=$($bb hexdump -v -s "$1" -n 16 -e "16/1 \"$2\"" "/dev/$name" 2>/dev/null)
        [ "$found" = "$3" ] && echo "/dev/$name" && return
    done </proc/partitions
}

# Prints the block device that $root names, if it is there yet.
find_root() {
    value=${root#*=}
    case $root in
    /dev/*) [ -b "$root" ] && echo "$root" ;;
    UUID=*[A-F]*) find_superblock 1128 %02X "${value//-/}" ;;
    UUID=?*) find_superblock 1128 %02x "${value//-/}" ;;
    LABEL=?*) find_superblock 1144 %c "$value" ;;
    esac
}

# Disks may take a while to be seen; 60 seconds is what an attached network disk needs at worst.
tries=0
device=$(find_root)
while [ -z "$device" ] && [ $tries -lt 600 ]; do
    tries=$((tries + 1))
    $bb sleep 0.1
    device=$(find_root)
done

if [ -n "$device" ] && $bb mount -t ext4 -o "$mode" "$device" /root; then
    for folder in dev proc sys run; do
        $bb mount --move "/$folder" "/root/$folder"
    done
    exec $bb switch_root /root "$init"
fi

echo "initrd: cannot mount the root disk (root=$root, found: ${device:-nothing}). Block devices:" >/dev/console
$bb ls /sys/class/block >/dev/console
echo "initrd: restarting in 60 seconds" >/dev/console
$bb sleep 60
$bb reboot -f
