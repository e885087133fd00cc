//! An installer ISO as Packer's templates use one: typed into, told where its answers are, and over
//! when it restarts the machine.
//!
//! The ISO is a small one of the test's own, around the kernel of Debian: it writes a disk that the
//! farm has made before.

use std::collections::BTreeSet;
use std::fs;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use camino::{Utf8Path, Utf8PathBuf};

use crate::bases::{busybox, system};
use crate::bench::{Bench, Given, contains};
use crate::web::sha256;

/// The loader and what it needs, from the packages isolinux and syslinux-common.
const LOADER: [&str; 2] = [
    "/usr/lib/ISOLINUX/isolinux.bin",
    "/usr/lib/syslinux/modules/bios/ldlinux.c32",
];
/// The loader waits for a line.
const MENU: &str = "PROMPT 1\nTIMEOUT 0\nLABEL install\n  KERNEL linux\n  INITRD initrd\n";
const MODULES: [&str; 3] = ["virtio_pci", "virtio_blk", "virtio_net"];
/// Takes the answers from where the typed line says, as installers do, and does what they say.
const INIT: &str = r#"#!/bin/busybox sh
/bin/busybox --install -s /bin
export PATH=/bin
mount -t proc proc /proc
mount -t devtmpfs dev /dev
for module in virtio_pci virtio_blk virtio_net; do modprobe $module; done
ip link set eth0 up
ip address add 10.0.2.15/24 dev eth0
ip route add default via 10.0.2.2
for word in $(cat /proc/cmdline); do
  case $word in answers=*) wget -q -O /answers "${word#answers=}" ;; esac
done
. /answers
"#;

/// Files of the layers that were baked before; a base has more than one.
fn layers(bench: &Bench) -> Result<Vec<Utf8PathBuf>> {
    let entries = bench.farm.root.join("data/layers").read_dir_utf8()?;
    let paths = entries.map(|entry| Ok(entry?.path().to_owned()));
    paths.collect()
}

fn find(bench: &Bench, path: &str) -> Result<Utf8PathBuf> {
    let found = layers(bench)?.into_iter().map(|layer| layer.join(path));
    let found = { found }.find(|path| path.exists());
    found.with_context(|| format!("no layer has {path}"))
}

/// The release of Debian's kernel.
fn release(bench: &Bench) -> Result<String> {
    for layer in layers(bench)? {
        for file in layer.join("boot").read_dir_utf8().into_iter().flatten() {
            let file = file?;
            if let Some(release) = file.file_name().strip_prefix("vmlinuz-")
                && release.ends_with("-amd64")
            {
                return Ok(release.to_owned());
            }
        }
    }
    anyhow::bail!("no layer has a kernel")
}

fn ran(command: &mut Command) -> Result<()> {
    let output = command.output().with_context(|| format!("{command:?}"))?;
    let said = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{command:?}: {said}");
    Ok(())
}

/// The first file system of the ISO's kernel: busybox, the modules of a virtual machine, and
/// [`INIT`].
fn first_system(bench: &Bench, release: &str, root: &Utf8Path) -> Result<()> {
    for folder in ["bin", "dev", "etc", "proc"] {
        fs::create_dir_all(root.join(folder))?;
    }
    fs::write(root.join("bin/busybox"), busybox(bench)?)?;
    fs::write(root.join("init"), INIT)?;
    for program in ["bin/busybox", "init"] {
        use std::os::unix::fs::PermissionsExt;
        fs::set_permissions(root.join(program), fs::Permissions::from_mode(0o755))?;
    }
    let modules = format!("lib/modules/{release}");
    let to = root.join(&modules);
    fs::create_dir_all(&to)?;
    let list = find(bench, &format!("usr/{modules}/modules.dep"))?;
    let list = fs::read_to_string(list)?;
    fs::write(to.join("modules.dep"), &list)?;
    let mut files = BTreeSet::new();
    for line in list.lines() {
        let (module, below) = line.split_once(':').unwrap_or((line, ""));
        if MODULES
            .iter()
            .any(|name| module.contains(&format!("/{name}.ko")))
        {
            files.insert(module);
            files.extend(below.split_whitespace());
        }
    }
    for file in files {
        let place = to.join(file);
        fs::create_dir_all(place.parent().context("a folder")?)?;
        fs::copy(find(bench, &format!("usr/{modules}/{file}"))?, &place)?;
    }
    Ok(())
}

/// Builds the ISO image.
fn disc(bench: &Bench, at: &Utf8Path) -> Result<Vec<u8>> {
    let release = release(bench)?;
    let (root, files) = (at.join("root"), at.join("disc"));
    first_system(bench, &release, &root)?;
    fs::create_dir_all(&files)?;
    for path in LOADER {
        let name = Utf8Path::new(path).file_name().context("a name")?;
        fs::copy(path, files.join(name))?;
    }
    fs::write(files.join("isolinux.cfg"), MENU)?;
    let kernel = find(bench, &format!("boot/vmlinuz-{release}"))?;
    fs::copy(kernel, files.join("linux"))?;
    let packing = "find . | bin/busybox cpio -o -H newc | gzip -1 > ../disc/initrd";
    ran(Command::new("sh")
        .args(["-c", packing])
        .current_dir(&root)
        .stdin(Stdio::null()))?;
    let iso = at.join("disc.iso");
    ran(Command::new("xorriso")
        .args(["-as", "mkisofs", "-quiet", "-o", iso.as_str()])
        .args(["-b", "isolinux.bin", "-c", "boot.cat", "-no-emul-boot"])
        .args(["-boot-load-size", "4", "-boot-info-table"])
        .arg(&files))?;
    Ok(fs::read(iso)?)
}

pub async fn an_emulated_installer_leaves_a_base(bench: &Bench) -> Result<()> {
    let needed = ["/usr/bin/qemu-system-x86_64", "/usr/bin/xorriso"];
    for needed in needed.iter().chain(&LOADER) {
        let there = std::path::Path::new(needed).exists();
        if !oast_daemon::testing::have(there, needed, "an installer's disc") {
            return Ok(());
        }
    }
    // The kernel comes with the first bake of all.
    bench.bake("    - run: \"true\"\n").await?.image()?;
    let files = [
        ("etc/mine", "1"),
        ("etc/selinux/config", "# as installed\nSELINUX=enforcing\n"),
    ];
    bench.file("base/root.tar", system(bench, &files)?)?;
    // Small, because the machine is slow.
    let base = "{ rootfs: { path: base/root.tar } }\n  disk: { size: 256MiB }";
    let steps = "    - run: \"true\"\n";
    let first = bench.bake_from(base, steps, Given::default()).await?;
    let image = first.image()?;
    let at = bench.farm.root.join("installer");
    fs::create_dir_all(&at)?;
    let raw = at.join("system");
    bench.farm.store.materialize(image.disk, &raw)?;
    ran(Command::new("gzip").args(["-1", raw.as_str()]))?;
    bench.serve("/system.gz", fs::read(at.join("system.gz"))?);
    let disc = disc(bench, &at)?;
    let digest = sha256(&disc);
    bench.serve("/small.iso", disc);

    let web = &bench.web;
    let port = web.rsplit(':').next().context("a port")?;
    // The machine reaches the web by names, which its own resolver has to find.
    let answers = format!(
        "found=$(nslookup localhost 10.0.2.3 | grep Address | tail -n 1)\nwget -q -O - \"http://${{found##* }}:{port}/system.gz\" | gunzip > /dev/vda\nsync\necho it is written\nreboot -f\n"
    );
    bench.file("images/http/answers", answers)?;
    let template = format!(
        r#"
        source "qemu" "small" {{
          iso_url        = "{web}/small.iso"
          iso_checksum   = "sha256:{digest}"
          disk_size      = "{}M"
          boot_command   = ["install console=ttyS0 ", "answers=http://{{{{ .HTTPIP }}}}:{{{{ .HTTPPort }}}}/answers<enter><wait5m>"]
          http_directory = "http"
          ssh_username   = "root"
        }}
        build {{
          sources = ["qemu.small"]
          provisioner "shell" {{
            inline = ["busybox cat /etc/mine /etc/os-release > /seen"]
          }}
        }}
        "#,
        image.disk_size >> 20
    );
    bench.file("images/small.pkr.hcl", template)?;
    let pipeline = "apiVersion: oast/v1\nname: web\nteam: demo\ntriggers: [{ git: {} }]\nbake: { packer: { template: images/small.pkr.hcl } }\npublish: { image: web, channel: candidate }\n";
    let done = bench.bake_file(pipeline, Given::default()).await?;
    let installed = done.image()?;
    contains(
        &done.log,
        &[
            "the installer is reading /answers",
            "it is written",
            "all keystrokes were sent",
        ],
    )?;
    ensure!(
        done.text(1, "seen")?.starts_with("1ID=alpine"),
        "{}",
        done.log
    );
    ensure!(installed.disk_size == image.disk_size);
    // Files of a layer have no labels yet; the first step of all has asked for them.
    ensure!(!done.layer(1)?.join(".autorelabel").exists());
    ensure!(first.layer(1)?.join(".autorelabel").exists());

    // It is not installed a second time.
    let again = bench.bake_file(pipeline, Given::default()).await?;
    ensure!(again.made().is_empty(), "{:?}", again.made());

    // One that turns the machine off before all is typed has not understood what was typed. This
    // one finds its disk elsewhere.
    bench.file("images/http/answers", "poweroff -f # reboot\n")?;
    let hasty = "<enter><wait5m>x<enter>";
    let template = fs::read_to_string(bench.repository().join("images/small.pkr.hcl"))?;
    let template = template.replace("<enter><wait5m>", hasty);
    let sata = "disk_interface = \"sata\"\n          disk_size";
    bench.file("images/small.pkr.hcl", template.replace("disk_size", sata))?;
    // With a stage of two steps before it, the base is step 2.
    let stage =
        "stages: { files: { from: scratch, steps: [{ copy: { from: images, to: /out } }] } }";
    let copy = "steps: [{ copy: { stage: files, from: /out, to: /srv } }]";
    let staged = pipeline.replace("bake: { ", &format!("bake: {{ {stage}, {copy}, "));
    let done = bench.bake_file(&staged, Given::default()).await?;
    contains(
        &done.log,
        &["\n2 booting the ISO", "\n2 the installer is reading"],
    )?;
    contains(
        &done.failure()?,
        &["stopped before all keystrokes were sent"],
    )
}
