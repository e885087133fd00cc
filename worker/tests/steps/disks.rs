//! The disk holds what steps made, and steps see what the disk will hold.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use oast_daemon::testing::have;
use oast_disk_format::inspect::disk::DiskReader;
use oast_disk_format::inspect::ext4::Inode;
use oast_model::task::AttemptOutcome;
use oast_sandbox::IdMap;

use crate::bases::{golden, system};
use crate::bench::{Bench, Done, Given, contains};

const SMALL: &str = "{ rootfs: { path: base/disks.tar } }";

async fn bake(bench: &Bench, image: &str, from: &str, rest: &str, given: Given) -> Result<Done> {
    let extra = [
        ("tmp/old", ""),
        ("usr/local/sbin/.keep", ""),
        ("etc/hosts", "127.0.0.1 localhost\n"),
    ];
    bench.file("base/disks.tar", system(bench, &extra)?)?;
    let text = format!(
        "apiVersion: oast/v1\nname: web\nteam: demo\ntriggers: [{{ git: {{}} }}]\npublish: {{ image: {image}, channel: candidate }}\nbake:\n  from: {from}\n{rest}"
    );
    bench.bake_file(&text, given).await
}

async fn bake_small(bench: &Bench, rest: &str) -> Result<Done> {
    bake(bench, "web", SMALL, rest, Given::default()).await
}

fn disk(bench: &Bench, done: &Done) -> Result<DiskReader> {
    let raw = bench.farm.root.join("disks.raw");
    bench.farm.store.materialize(done.image()?.disk, &raw)?;
    let disk = DiskReader::open(&raw)?;
    std::fs::remove_file(&raw)?;
    Ok(disk)
}

fn inode(disk: &DiskReader, path: &str) -> Result<Inode> {
    Ok(disk
        .find(path)?
        .with_context(|| format!("no {path}"))?
        .inode)
}

fn text(disk: &DiskReader, path: &str) -> Result<String> {
    disk.text(path)?.with_context(|| format!("no {path}"))
}

/// The unified kernel image, which holds the command line and the initrd.
fn loader(disk: &DiskReader) -> Result<String> {
    let file = disk
        .esp()
        .ok()
        .and_then(|esp| esp.file("EFI/BOOT/BOOTX64.EFI"));
    Ok(String::from_utf8_lossy(&file.context("no loader")?).into_owned())
}

pub async fn files_of_earlier_steps_behave_as_on_a_disk(bench: &Bench) -> Result<()> {
    let steps = r#"    - run: |
        mkdir -p /srv/release/lib /srv/one /srv/two /srv/full/entry
        chown 7:8 /srv/release; chmod 2750 /srv/release
        echo old > /srv/a; ln /srv/a /srv/release/lib/b
        echo old > /srv/kept; ln /srv/kept /srv/replaced
        touch /srv/one/first /srv/two/second
    - run: |
        echo new > /srv/a
        test "$(cat /srv/release/lib/b)" = new
        sed -i s/old/new/ /srv/replaced
        cd /srv
        perl -e 'rename "release/", "/srv/previous" or die "rename: $!"'
        perl -e 'rename "one", "full" and die; $!{ENOTEMPTY} or die "rename: $!"'
        perl -e 'my ($a, $b) = qw(one two); syscall(316, -100, $a, -100, $b, 2) == 0 or die "swap: $!"'
    - run: echo untouched > /srv/note
"#;
    let done = bench.bake(steps).await?;
    let disk = disk(bench, &done)?;
    let (first, second) = (inode(&disk, "srv/a")?, inode(&disk, "srv/previous/lib/b")?);
    ensure!((first.number, first.links) == (second.number, 2));
    ensure!(text(&disk, "srv/a")? + &text(&disk, "srv/kept")? == "new\nold\n");
    ensure!(text(&disk, "srv/replaced")? == "new\n");
    let moved = inode(&disk, "srv/previous")?;
    ensure!(
        (moved.uid, moved.gid, moved.mode) == (7, 8, 0o2750),
        "{moved:?}"
    );
    ensure!(!disk.has("srv/release")? && disk.has("srv/one/second")? && disk.has("srv/two/first")?);
    ensure!(done.files(3)? == ["srv", "srv/note"], "{:?}", done.files(3));
    Ok(())
}

pub async fn a_large_id_reaches_the_disk_or_fails_the_step(bench: &Bench) -> Result<()> {
    let steps = "    - run: useradd --create-home --uid 1234567890 guest\n    - user: guest\n    - run: touch ~/own\n";
    let done = bench.bake(steps).await?;
    if IdMap::detect()?.highest_id() < 1_234_567_890 {
        return contains(
            &done.failure()?,
            &["/home/guest must be owned by ID 1234567890", "/etc/subuid"],
        );
    }
    let disk = disk(bench, &done)?;
    ensure!(inode(&disk, "home/guest")?.uid == 1_234_567_890);
    ensure!(inode(&disk, "home/guest/own")?.uid == 1_234_567_890);

    let done = bench
        .bake("    - run: touch /file; chown 4000000000 /file\n")
        .await?;
    contains(&done.failure()?, &["this worker only has IDs up to"])?;
    // What an older useradd does for such an ID.
    let done = bench
        .bake("    - run: truncate -s 300G /var/log/lastlog\n")
        .await?;
    contains(
        &done.failure()?,
        &["/var/log/lastlog is a sparse file", "--no-log-init"],
    )
}

pub async fn allocated_blocks_and_holes_survive_later_steps_and_copies(
    bench: &Bench,
) -> Result<()> {
    let rest = format!(
        r#"  stages:
    build:
      from: {SMALL}
      steps:
        - run: busybox mkdir /out; busybox fallocate -l 4194304 /out/full; busybox truncate -s 64M /out/thin
  steps:
    - copy: {{ stage: build, from: /out, to: /srv }}
    - run: busybox fallocate -l 8388608 /swap; test ! -e /tmp/old; busybox fallocate -l 629145600 /tmp/large
    - run: busybox chmod 600 /swap /srv/thin; busybox mkswap /swap; test ! -e /tmp/large
"#
    );
    let done = bake_small(bench, &rest).await?;
    let disk = disk(bench, &done)?;
    for (path, mib) in [("swap", 8), ("srv/full", 4), ("srv/thin", 0)] {
        let allocated = inode(&disk, path)?.allocated;
        ensure!(allocated >> 20 == mib, "{path} has {allocated} bytes");
    }
    ensure!(disk.names("tmp")? == ["old"]);

    let rest =
        "  disk: { size: 256MiB }\n  steps:\n    - run: busybox fallocate -l 200000000 /swap\n";
    let failure = bake_small(bench, rest).await?.failure()?;
    contains(&failure, &["is full", "bake.disk.size"])
}

pub async fn children_finish_their_output_and_daemons_are_named(bench: &Bench) -> Result<()> {
    // The reader starts only when the step's shell is gone.
    let rest = r#"  steps:
    - run: |
        busybox mkfifo /run/gate
        exec 3<> /run/gate 4< /run/gate
        { exec 3>&-; busybox cat <&4; busybox seq 20000 | busybox tee /late; } &
    - run: |
        exec > /daemon.log 2>&1
        busybox sleep 1000 &
"#;
    let done = bake_small(bench, rest).await?;
    ensure!(done.text(1, "late")?.lines().count() == 20_000);
    contains(
        &done.log,
        &["20000", "which outlived the step's command", "/daemon.log"],
    )
}

pub async fn steps_see_and_edit_the_disks_default_files(bench: &Bench) -> Result<()> {
    let rest = r#"  steps:
    - run: busybox chmod -R go-w /etc /usr/local
    - run: |
        echo 'tmpfs /scratch tmpfs size=1m 0 0' >> /etc/fstab
        busybox sed -i s/remount-ro/panic/ /etc/fstab
        echo '10.0.0.9 database' >> /etc/hosts
        busybox rm /etc/repart.d/50-root.conf
    - run: (busybox cat /etc/hostname; busybox hostname -f; busybox ls /etc/repart.d) > /names
    - run: busybox cat /proc/sys/kernel/host* > /postfix
"#;
    for image in ["web", "shop"] {
        let given = Given {
            image: Some(image.to_owned()),
            ..Given::default()
        };
        let done = bake(bench, image, SMALL, rest, given).await?;
        let disk = disk(bench, &done)?;
        ensure!(image == "web" || done.made() == [3, 4], "{:?}", done.made());
        ensure!(text(&disk, "names")? == format!("{image}\n{image}\n"));
        ensure!(text(&disk, "etc/hostname")? == format!("{image}\n"));
        ensure!(text(&disk, "postfix")? == format!("{image}\n"));
        let uuid = disk.root.as_ref().ok().context("no root")?.uuid();
        let table = format!(
            "UUID={uuid} / ext4 defaults,errors=panic,x-systemd.growfs 0 1\ntmpfs /scratch tmpfs size=1m 0 0\n"
        );
        ensure!(text(&disk, "etc/fstab")? == table);
        ensure!(text(&disk, "etc/hosts")? == "127.0.0.1 localhost\n10.0.0.9 database\n");
        ensure!(
            disk.names("usr/local/sbin")? == [".keep"] && disk.names("etc/repart.d")?.is_empty()
        );
    }
    Ok(())
}

pub async fn the_boot_chain_follows_the_pipeline_and_the_image(bench: &Bench) -> Result<()> {
    let rest = r#"  disk: { kernelArgs: [lockdown=integrity] }
  steps:
    - run: |
        busybox sed -i 's/^GRUB_CMDLINE_LINUX=""/GRUB_CMDLINE_LINUX="first dropped root=\/dev\/sda"/' /etc/default/grub
        busybox cat > /etc/default/grub.d/90-audit.cfg <<'END'
        GRUB_CMDLINE_LINUX="$(echo $GRUB_CMDLINE_LINUX | busybox sed s/dropped//) audit=1"
        END
        update-grub
        cd /usr/lib/modules/6.1.0-test
        echo 'extra.ko:' > modules.dep; echo module > extra.ko
        echo 'extra depth=3' >> /etc/initramfs-tools/modules
        update-initramfs -u
"#;
    let done = bake_small(bench, rest).await?;
    contains(
        &done.log,
        &["`root=/dev/sda` in GRUB's settings is ignored"],
    )?;
    let wanted = [
        "panic=30 first audit=1 lockdown=integrity\0",
        "extra.ko depth=3\n",
    ];
    let found = loader(&disk(bench, &done)?)?;
    ensure!(
        wanted.iter().all(|text| found.contains(text)),
        "{}",
        done.log
    );

    let from = "{ image: golden, channel: stable }";
    let child = "  disk: { kernelArgs: [quiet] }\n";
    let done = bake(bench, "web", from, child, golden(1, done.image()?)?).await?;
    ensure!(loader(&disk(bench, &done)?)?.contains("audit=1 lockdown=integrity quiet\0"));

    let hook = "  steps:\n    - run: busybox mkdir /etc/initramfs-tools/hooks; echo true > /etc/initramfs-tools/hooks/mine\n";
    let done = bake_small(bench, hook).await?;
    contains(
        &done.log,
        &["/etc/initramfs-tools/hooks/mine has no effect"],
    )?;
    let done = bake_small(bench, &format!("{hook}    - run: update-initramfs -u\n")).await?;
    contains(&done.failure()?, &["needs the package initramfs-tools"])?;
    let own = format!("{hook}    - run: echo generated initrd > /boot/initrd.img-6.1.0-test\n");
    let done = bake_small(bench, &own).await?;
    ensure!(loader(&disk(bench, &done)?)?.contains("generated initrd"));

    let broken = "  steps:\n    - run: echo 'GRUB_CMDLINE_LINUX=\"open' >> /etc/default/grub\n";
    contains(
        &bake_small(bench, broken).await?.failure()?,
        &["/etc/default/grub"],
    )?;
    let older = Given {
        is_older_image: true,
        ..Given::default()
    };
    let done = bake(bench, "web", SMALL, broken, older).await?;
    done.image()?;
    contains(&done.log, &["GRUB's settings are ignored until"])
}

pub fn can_boot_a_vm() -> bool {
    let programs = ["/usr/bin/qemu-system-x86_64", "/usr/share/OVMF"];
    let is_there = |path: &str| have(Path::new(path).exists(), path, "booting a disk");
    programs.into_iter().all(is_there)
}

pub async fn an_emulated_machine_follows_its_boot_settings_and_swaps(bench: &Bench) -> Result<()> {
    if !can_boot_a_vm() {
        return Ok(());
    }
    let settings = r#"  disk: { kernelArgs: [loop.max_part=3] }
  steps:
    - run: |
        echo 'GRUB_CMDLINE_LINUX="$GRUB_CMDLINE_LINUX audit=1"' > /etc/default/grub.d/90-audit.cfg
        echo 'loop max_loop=5' >> /etc/initramfs-tools/modules
        fallocate -l 64M /swapfile; chmod 600 /swapfile; mkswap /swapfile
        echo '/swapfile none swap sw 0 0' >> /etc/fstab
"#;
    let script = r#"    - packages: [initramfs-tools]
    - run: |
        cd /etc/initramfs-tools/scripts/init-top
        printf '#!/bin/sh\n[ "$1" = prereqs ] || : > /run/early\n' > mark; chmod +x mark
        update-initramfs -c -k all
"#;
    let checks = [
        "grep -w audit=1 /proc/cmdline",
        "grep /swapfile /proc/swaps",
        "grep -x 5 /sys/module/loop/parameters/max_loop",
        "grep -x 3 /sys/module/loop/parameters/max_part",
    ];
    for (steps, last) in [("", "test ! -e /run/early"), (script, "test -e /run/early")] {
        let rest = format!("{settings}{steps}");
        let done = bake(bench, "web", "debian-12", &rest, Given::default()).await?;
        let commands = checks.into_iter().chain([last]);
        let commands: Vec<String> = commands.map(|it| format!("{{ command: {it} }}")).collect();
        let test = format!(
            "  - boot: {{ in: vm, timeout: 15m, checks: [{}] }}\n",
            commands.join(", ")
        );
        let (outcome, log) = bench.test(&done.image()?, &test, Vec::new()).await?;
        ensure!(
            matches!(outcome, AttemptOutcome::Succeeded(_)),
            "{outcome:?}\n{log}"
        );
    }
    Ok(())
}
