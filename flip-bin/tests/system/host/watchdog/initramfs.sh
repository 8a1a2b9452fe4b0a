#!/usr/bin/env bash
# initramfs.sh KERNEL ROOT ADDRESS: prints an initramfs that boots this host's systemd, with a shell on the console.
# KERNEL is Debian's unpacked package, and ROOT has flip with its units and config.
set -euo pipefail
kernel=$1 root=$2 address=$3
cd "$root"
mkdir -p proc sys dev run tmp root var/lib var/tmp usr/bin usr/lib/systemd/system modules

for program in /lib/systemd/systemd{,-journald,-executor} /bin/systemctl usr/bin/flip; do
    [[ -e $program ]] || continue
    [[ $program != /* ]] || cp --parents --dereference "$program" .
    ldd "$program" | grep -o '/[^ ]*' | xargs cp --parents --dereference --target-directory .
done
cp /bin/busybox bin/
for applet in $(bin/busybox --list); do
    [[ -e bin/$applet || $applet == init ]] || ln -s busybox "bin/$applet"
done
for unit in systemd-journald.{service,socket} {sysinit,basic,sockets,multi-user}.target; do
    cp "/lib/systemd/system/$unit" lib/systemd/system/
done

modules=(e1000 watchdog i6300esb)
for module in "${modules[@]}"; do
    find "$kernel" -name "$module.ko" -exec cp {} modules/ \;
    find "$kernel" -name "$module.ko.xz" -exec sh -c 'xz -dc "$0" >"$1"' {} "modules/$module.ko" \;
done

echo 'root:x:0:0::/root:/bin/sh' >etc/passwd
echo 'ID=debian' >etc/os-release
echo a >etc/hostname
tr -d - </proc/sys/kernel/random/uuid >etc/machine-id
printf '[Manager]\nRuntimeWatchdogSec=5\n' >etc/systemd/system.conf
printf '[Unit]\nWants=flip.service flip-watchdog.socket\n[Service]\nExecStart=/bin/sh\nStandardInput=tty\n' \
    >etc/systemd/system/shell.service

# The sandbox of flip's unit needs a root that is a mount of its own.
cat >init <<END
#!/bin/sh
export PATH=/bin
for module in ${modules[*]}; do [ ! -e modules/\$module.ko ] || insmod modules/\$module.ko; done
ip link set lo up; ip link set eth0 up; ip address add $address/24 dev eth0
mkdir /new; mount -t tmpfs -o mode=755 tmpfs /new
cp -a \$(ls -d /* | grep -v '^/new$') /new
exec switch_root /new /lib/systemd/systemd --unit=shell.service
END
chmod +x init
find . | cpio --create --format newc --quiet
