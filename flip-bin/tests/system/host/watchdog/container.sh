# Gives a container what `"fence": "watchdog"` asks of a host. It has no device, so systemd opens none, and flip reads these
# files instead of the kernel's. A reset only ends the container.
mount -t tmpfs tmpfs /sys/class/watchdog
mkdir /sys/class/watchdog/watchdog0
echo active >/sys/class/watchdog/watchdog0/state
echo 5 >/sys/class/watchdog/watchdog0/timeout

mkdir -p /etc/systemd/system/flip-watchdog.service.d /etc/systemd/system.conf.d
printf '[Unit]\nFailureAction=exit-force\n' >/etc/systemd/system/flip-watchdog.service.d/container.conf
# Unlike a reset, that action waits this long for processes that outlive SIGTERM.
printf '[Manager]\nDefaultTimeoutStopSec=1\n' >/etc/systemd/system.conf.d/container.conf
