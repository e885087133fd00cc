//! Operations that need a kernel of their own, and the stand-ins of steps that cannot boot.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use oast_daemon::testing::have;
use oast_sandbox::cgroup;

use crate::bases::{busybox, golden, system};
use crate::bench::{Bench, Done, Given, contains};

/// Gives the small base its programs, a module and a swap file.
const PREPARE: &str = "    - run: busybox --install -s /usr/bin; busybox mkdir -p /srv /etc/modules-load.d /etc/sysctl.d; echo x | busybox tee /srv/tuner.ko > /srv/pages\n";
/// Commands, with the kind of operation and the words that name each in a message.
const OPERATIONS: [(&str, &str, &str); 7] = [
    (
        "/bin/insmod /srv/tuner.ko",
        "modules",
        "`/bin/insmod /srv/tuner.ko`",
    ),
    (
        "/bin/sysctl -w vm.swappiness=3",
        "sysctl",
        "`/bin/sysctl -w vm",
    ),
    (
        "echo 3 > /proc/sys/vm/dirty_ratio",
        "sysctl",
        "/dirty_ratio",
    ),
    ("swapon /srv/pages", "swap", "`swapon /srv/pages`"),
    ("mount -t ext4 /srv/pages /srv", "mounts", "`mount -t ext4"),
    ("mknod /srv/disk b 8 0", "devices", "`mknod` uses a device"),
    ("unshare -m true", "containers", "`unshare -m true`"),
];

fn step(machine: bool, script: &str) -> String {
    let command = serde_json::json!(script);
    format!("    - run: {{ machine: {machine}, command: {command} }}\n")
}

fn older() -> Given {
    Given {
        is_older_image: true,
        ..Given::default()
    }
}

/// Bakes steps on the small base. `keys` are further lines of `bake`.
async fn bake(bench: &Bench, keys: &str, steps: &str, given: Given) -> Result<Done> {
    if busybox(bench).is_err() {
        // The engine's own tools come with the first bake of all.
        bench.bake("    - run: \"true\"\n").await?.image()?;
    }
    bench.file("base/small.tar", system(bench, &[])?)?;
    let base = format!("{{ rootfs: {{ path: base/small.tar }} }}\n  {keys}");
    let steps = format!("{PREPARE}{steps}");
    bench.bake_from(&base, &steps, given).await
}

pub async fn an_operation_fails_its_step_unless_it_is_ignored_or_the_image_is_older(
    bench: &Bench,
) -> Result<()> {
    let script = OPERATIONS.map(|(command, ..)| command).join("\n");
    let careless = step(false, &format!("set +e\n{script}\ntrue"));
    let warned = bake(bench, "", &careless, older()).await?;
    warned.image()?;
    // The warned layer must not satisfy this bake.
    let failure = bake(bench, "", &careless, Given::default()).await?;
    let failure = failure.failure()?;
    for (_, kind, words) in OPERATIONS {
        let key = format!("list `{kind}` in `bake.ignoreKernelOperations`");
        contains(&failure, &["step 2 (", words, "`engine: azure-vm`", &key])?;
        contains(&warned.log, &["warning: step 2 (", words, &key])?;
    }

    // Ignored operations succeed, so that a script with `set -e` goes on.
    let careful = step(
        true,
        &format!("{script}\n/bin/umount /srv; echo done > /srv/done"),
    );
    let kinds = "modules, sysctl, swap, mounts, devices";
    let keys = format!("ignoreKernelOperations: [{kinds}, containers]");
    let done = bake(bench, &keys, &careful, Given::default()).await?;
    done.image()?;
    ensure!(done.text(2, "srv/done")? == "done\n");
    contains(&done.log, &["allows it to be ignored"])?;
    let keys = format!("ignoreKernelOperations: [{kinds}]");
    let failure = bake(bench, &keys, &careful, older()).await?.failure()?;
    contains(&failure, &["list `containers` in"])?;
    ensure!(!failure.contains("list `mounts` in"), "{failure}");
    Ok(())
}

pub async fn what_the_image_repeats_at_boot_or_a_package_does_is_no_failure(
    bench: &Bench,
) -> Result<()> {
    let before = std::fs::read_to_string("/proc/sys/vm/max_map_count")?;
    let script = "insmod /srv/tuner.ko; echo tuner > /etc/modules-load.d/tuner.conf
        printf 'vm.max_map_count=77777\\nnet.bridge.absent=1\\n' > /etc/sysctl.d/9.conf
        sysctl -p /etc/sysctl.d/9.conf
        swapon /srv/pages; echo '/srv/pages none swap sw 0 0' >> /etc/fstab; swapoff /srv/pages
        echo 3 > /proc/sys/vm/drop_caches
        test -b /dev/sdz || true
        printf '#!/bin/sh\\nmount -t ext4 /srv/pages /srv; sysctl -w vm.swappiness=3; true' > /srv/dpkg
        chmod +x /srv/dpkg; /srv/dpkg
        echo $(cat /proc/sys/vm/max_map_count) > /srv/seen";
    for machine in [false, true] {
        let done = bake(bench, "", &step(machine, script), Given::default()).await?;
        done.image()?;
        ensure!(done.text(2, "srv/seen")? == "77777\n", "{}", done.log);
        contains(&done.log, &["takes effect when the image boots"])?;
    }
    ensure!(std::fs::read_to_string("/proc/sys/vm/max_map_count")? == before);
    Ok(())
}

pub async fn a_secret_in_a_reported_command_is_masked(bench: &Bench) -> Result<()> {
    let steps = "    - run: mount -t ext4 -o password=$PASS /srv/pages /srv || true\n      secrets: [{ name: share, env: PASS }]\n";
    let given = Given {
        secrets: BTreeMap::from([("share".to_owned(), "correct-horse".to_owned())]),
        ..Given::default()
    };
    let done = bake(bench, "", steps, given).await?;
    let said = format!("{}{}", done.failure()?, done.log);
    contains(&said, &["`mount -t ext4 -o password="])?;
    ensure!(!said.contains("correct-horse"), "{said}");
    Ok(())
}

pub async fn scripts_see_the_images_kernel_and_disk(bench: &Bench) -> Result<()> {
    let script = "exec > /srv/seen; uname -r; cat /proc/sys/kernel/osrelease
        echo $(($(stat -f -c '%b * %S' /srv) >> 20))
        dd if=/dev/zero of=/EMPTY bs=1M count=100000 & fill=$!
        for _ in $(seq 100); do [ \"$(stat -c %s /EMPTY || echo 0)\" -gt 200000000 ] && kill $fill; kill -0 $fill || break; sleep 0.05; done
        wait $fill || true
        stat -c %s /EMPTY; rm /EMPTY";
    for machine in [false, true] {
        let keys = "disk: { size: 512MiB }";
        let done = bake(bench, keys, &step(machine, script), Given::default()).await?;
        done.image()?;
        let seen = done.text(2, "srv/seen")?;
        ensure!(seen == "6.1.0-test\n6.1.0-test\n512\n67108864\n", "{seen}");
    }
    Ok(())
}

pub async fn stand_ins_do_what_they_are_asked_or_fail_the_step(bench: &Bench) -> Result<()> {
    // An image without systemd's own program cannot boot.
    let hide = "    - run: mv /lib/systemd/systemd /srv/systemd; useradd -m -s /bin/bash app; printf '[Service]\\nExecStart=/bin/true\\n[Install]\\nWantedBy=multi-user.target\\n' > /etc/systemd/system/job.service\n";
    let steps = |script: &str| {
        let restore = "    - run: mv /srv/systemd /lib/systemd/systemd\n";
        format!("{hide}{}{restore}", step(true, script))
    };
    let script = "exec > /srv/seen
        echo 'echo $PWD $(id -un)' | sudo -i -u app
        echo 'echo piped' | sudo -s
        sudo -iu app echo '$HOME'
        sudo -u nobody -g adm id -gn
        sudo --user=app -D /srv -HE A='b c' sh -c 'echo $PWD $A'
        systemctl daemon-reload; systemctl stop job; systemctl enable job; systemctl is-enabled job
        systemctl is-active absent || echo $?
        sudo systemctl disable --now job; reboot";
    let done = bench.bake(&steps(script)).await?;
    done.image()?;
    let seen = done.text(2, "srv/seen")?;
    let wanted = "/home/app app\npiped\n/home/app\nadm\n/srv b c\nenabled\ninactive\n3\n";
    ensure!(seen == wanted, "{seen}");

    let commands = [
        "sudo -l",
        "systemctl enable --now job",
        "systemctl is-active job",
        "/bin/systemctl restart job",
        "timedatectl set-timezone UTC",
    ];
    let careless = steps(&format!("set +e\n{}\ntrue", commands.join("\n")));
    let failure = bench.bake(&careless).await?.failure()?;
    let warned = bench.bake_with(&careless, older()).await?;
    warned.image()?;
    for command in commands {
        let named = format!("`{command}` needs a booted system");
        contains(&failure, &[&named])?;
        contains(&warned.log, &[&named])?;
    }
    Ok(())
}

pub async fn a_template_logs_in_even_without_a_boot(bench: &Bench) -> Result<()> {
    // The first provisioner keeps the second from booting.
    let template = r#"
source "null" "vm" {
  ssh_host     = "127.0.0.1"
  ssh_username = "builder"
  ssh_password = "unused"
}

build {
  sources = ["null.vm"]
  provisioner "shell" {
    inline = ["sudo mv /lib/systemd/systemd /srv/systemd"]
  }
  provisioner "shell" {
    inline = [
      "exec > ~/seen; test ! -d /run/systemd/system",
      "echo $PWD $USER $(id -un) $(sudo id -un)",
      "sudo systemctl daemon-reload; echo 'systemctl daemon-reload' | sudo -i",
      "sudo su - builder -c 'test -n \"$http_proxy\"'",
      "sudo mv /srv/systemd /lib/systemd/systemd",
    ]
  }
}
"#;
    bench.file("login.pkr.hcl", template)?;
    let base = bench
        .bake("    - packages: [sudo, curl]\n")
        .await?
        .image()?;
    let from = "{ image: golden, channel: stable }\n  packer: { template: login.pkr.hcl }";
    let last = "    - run: \"true\"\n";
    let done = bench
        .bake_from(from, last, golden(1, base.clone())?)
        .await?;
    done.image()?;
    let seen = done.text(3, "home/builder/seen")?;
    ensure!(seen == "/home/builder builder builder root\n", "{seen}");
    let files = done.files(3)?;
    ensure!(
        !files.iter().any(|file| file.contains("oast-step")),
        "{files:?}"
    );

    // A template that worked as root before the upgrade is told the setting.
    bench.file("login.pkr.hcl", template.replace("sudo mv /lib", "mv /lib"))?;
    let older = Given {
        is_older_image: true,
        ..golden(1, base)?
    };
    let denied = bench.bake_from(from, last, older).await?;
    denied.failure()?;
    contains(&denied.log, &["ran as builder", "`bake.packer.user: root`"])
}

pub async fn a_booted_step_keeps_its_firewall_and_mounts_for_the_next(bench: &Bench) -> Result<()> {
    let has_groups = cgroup::check_available().is_ok();
    if !have(has_groups, "a writable cgroup2 hierarchy", "booted steps") {
        return Ok(());
    }
    let tools = "    - packages: [kmod, nftables, procps]\n";
    let first = "mkdir /srv/real /srv/bound /srv/memory
        mount --bind /srv/real /srv/bound; mount -t tmpfs none /srv/memory
        echo kept > /srv/memory/file
        sysctl -w net.ipv4.ip_forward=1
        modprobe dummy; echo dummy >> /etc/modules
        echo net.core.default_qdisc=fq > /etc/sysctl.d/9.conf; sysctl -p /etc/sysctl.d/9.conf
        echo net.core.rmem_max=99999 >> /etc/sysctl.d/9.conf; sysctl -w net.core.rmem_max=99999
        test ! -e /proc/sys/net/core/rmem_max || test $(sysctl -n net.core.rmem_max) = 99999
        nft list table inet absent || true
        nft add table inet guard";
    let second = "{ nft list tables; cat /srv/memory/file; } > /srv/bound/seen
        test -d /lib/modules/$(uname -r); fstrim /; mount -a; sysctl --system
        udevadm control --reload-rules";
    let scripts = [first, second, "reboot", "test -z \"$(nft list tables)\""];
    let steps = format!("{tools}{}", scripts.map(|it| step(true, it)).concat());
    let done = bench.bake(&steps).await?;
    done.image()?;
    let seen = done.text(3, "srv/real/seen")?;
    ensure!(seen == "table inet guard\nkept\n", "{seen}");

    let script = "set +e; modprobe dummy; mount -o loop /etc/passwd /mnt; chattr +i /etc/passwd
        sysctl -w kernel.absent=1
        perl -MIO::Socket::UNIX -e 'IO::Socket::UNIX->new(q(/run/snapd.socket)) or exit 1'; true";
    let steps = format!("{tools}{}", step(true, script));
    let named = [
        "`modprobe dummy`",
        "`sysctl -w kernel.absent=1`",
        "`mount -o loop",
        "list `attributes` in",
        "list `snaps` in",
    ];
    contains(&bench.bake(&steps).await?.failure()?, &named)?;
    let steps = format!("{tools}{}", step(false, "nft add table inet guard || true"));
    let named = ["`nft add table inet guard`", "try `machine: true`"];
    contains(&bench.bake(&steps).await?.failure()?, &named)
}
