# Configures what the distributions' own images for Azure configure. Later steps may change each file.
put() { mkdir -p "${1%/*}" && cat > "$1"; }

# With accelerated networking, the kernel enslaves a second interface to the first. It never gets an address.
put /etc/systemd/network/01-oast-virtual-functions.network <<'END'
[Match]
Virtualization=microsoft
Type=ether
Driver=mana mlx4_core mlx4_en mlx5_core

[Link]
Unmanaged=yes
END
put /etc/systemd/system/systemd-networkd-wait-online.service.d/05-oast-any.conf <<'END'
[Service]
ExecStart=
ExecStart=/lib/systemd/systemd-networkd-wait-online --any --operational-state=routable
END

# The host may hold a request for longer than the kernel's 30 seconds.
put /etc/default/grub.d/10-oast-nvme.cfg <<'END'
GRUB_CMDLINE_LINUX="$GRUB_CMDLINE_LINUX nvme_core.io_timeout=240 nvme_core.admin_timeout=240"
END

# chrony does not start if a clock is missing, so it learns of the host's clock only where that exists.
if [ -d /etc/chrony/conf.d ]; then
  put /etc/udev/rules.d/90-oast-host-clock.rules <<'END'
ACTION=="add", SUBSYSTEM=="ptp", ATTR{clock_name}=="hyperv", SYMLINK+="ptp_hyperv", TAG+="systemd", ENV{SYSTEMD_WANTS}+="oast-host-clock.service"
END
  put /etc/systemd/system/oast-host-clock.service <<'END'
[Unit]
Description=Let chrony follow the clock of the Hyper-V host
Before=chrony.service

[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=/bin/sh -c 'echo refclock PHC /dev/ptp_hyperv poll 3 dpoll -2 offset 0 stratum 2 > /etc/chrony/conf.d/oast-host-clock.conf'
ExecStart=-/bin/systemctl --no-block try-restart chrony.service
END
  echo 'r! /etc/chrony/conf.d/oast-host-clock.conf' | put /etc/tmpfiles.d/oast-host-clock.conf
fi

# rsyslog's files are otherwise rotated weekly, whatever their size.
if [ -f /etc/logrotate.d/rsyslog ]; then
  sed -i 's/^\([[:space:]]*\)\(weekly\|daily\)$/&\n\1maxsize 256M/' /etc/logrotate.d/rsyslog
  put /etc/systemd/system/logrotate.timer.d/05-oast-hourly.conf <<'END'
[Timer]
OnCalendar=hourly
AccuracySec=1m
RandomizedDelaySec=5m
END
fi
