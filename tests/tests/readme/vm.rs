//! The user's host as an emulated Debian 13 machine, which has its own kernel and only cgroup v2.
//!
//! It needs an optimized binary, and leaves out the tour, whose deadlines assume a real processor.

use std::fs;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result};
use oast_sandbox::preflight::shell_word;
use oast_tests::hosts::{self, HostImage, run};
use oast_tests::need;
use oast_tests::ports::Ports;
use oast_tests::public_archive::PublicArchive;
use oast_tests::wait::{seen, until_blocking};

use super::ReadmeText;
use super::host::{AptSources, UserHost, expect_texts};

const QEMU: &str = "qemu-system-x86_64";
const BOOT: Duration = Duration::from_secs(900);
const DATA_DISK_BYTES: u64 = 20 << 30;
/// Provides the address, the data disk, the binary and the key for ssh.
const USER_DATA: &str = r"#!/bin/sh -e
exec > /dev/ttyS1 2>&1
mount -o ro LABEL=CIDATA /mnt
device=$(ls /sys/class/net | grep ^e)
ip link set $device up
ip addr add 10.0.2.15/24 dev $device
mkdir -p /var/lib/oast /root/.ssh
mount LABEL=data /var/lib/oast
cd /root/.ssh
install -m 600 /mnt/id_ed25519* .
cp id_ed25519.pub authorized_keys
printf 'StrictHostKeyChecking no\nLogLevel ERROR\n' > config
ssh-keygen -A
systemctl restart ssh
echo ready for ssh
";

/// QEMU, which ends on drop. The guest can open no connection.
struct EmulatedMachine {
    qemu: Child,
    folder: tempfile::TempDir,
    ports: Ports,
}

impl EmulatedMachine {
    fn boot(image: &HostImage, oast: &Path) -> Result<EmulatedMachine> {
        let (folder, ports) = (tempfile::tempdir()?, Ports::block()?);
        let at = folder.path().display();
        for name in ["seed", "files"] {
            fs::create_dir(folder.path().join(name))?;
        }
        fs::write(format!("{at}/seed/meta-data"), "instance-id: readme\n")?;
        fs::write(format!("{at}/seed/user-data"), USER_DATA)?;
        run(
            "ssh-keygen",
            &[
                "-t",
                "ed25519",
                "-N",
                "",
                "-f",
                &format!("{at}/seed/id_ed25519"),
            ],
        )?;
        fs::copy(oast, format!("{at}/files/oast"))?;
        let data = format!("{at}/data");
        fs::File::create(&data)?.set_len(DATA_DISK_BYTES)?;
        run(
            "mkfs.ext4",
            &["-L", "data", "-d", &format!("{at}/files"), &data],
        )?;
        let options = format!(
            "-machine q35 -accel tcg -smp 2 -m 6G -display none -no-reboot
            -nic user,model=virtio,restrict=on,hostfwd=tcp:{}-:22
            -serial file:{at}/console -serial file:{at}/output
            -drive if=pflash,format=raw,readonly=on,file=/usr/share/OVMF/OVMF_CODE_4M.fd
            -drive if=pflash,format=raw,snapshot=on,file=/usr/share/OVMF/OVMF_VARS_4M.fd
            -drive if=virtio,format=raw,cache=unsafe,file={data}
            -drive if=virtio,readonly=on,driver=vvfat,label=CIDATA,dir={at}/seed -drive",
            ports.at(0)
        );
        let qemu = Command::new(QEMU)
            .args(options.split_whitespace())
            .arg(format!(
                "if=virtio,format=raw,snapshot=on,file={}",
                image.disk.display()
            ))
            .stdin(Stdio::null())
            .spawn()?;
        let machine = EmulatedMachine {
            qemu,
            folder,
            ports,
        };
        let read = |name: &str| {
            let bytes = fs::read(machine.folder.path().join(name)).unwrap_or_default();
            String::from_utf8_lossy(&bytes).into_owned()
        };
        until_blocking("the VM has booted", BOOT, || {
            let output = read("output");
            Ok(seen(output.contains("ready for ssh").then_some(()), output))
        })
        .with_context(|| read("console"))?;
        Ok(machine)
    }

    /// Runs a script as root. All scripts share a connection, which ends with the machine.
    fn run_script(&self, ssh_options: &str, script: &str) -> Result<String> {
        let (at, port) = (self.folder.path().display(), self.ports.base());
        let options = format!(
            "-F none -i {at}/seed/id_ed25519 -p {port} -o IdentitiesOnly=yes -o LogLevel=ERROR
            -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null
            -o ControlMaster=auto -o ControlPersist=yes -S {at}/ssh {ssh_options} root@127.0.0.1 bash -ec"
        );
        let script = shell_word(script);
        let arguments: Vec<&str> = options.split_whitespace().chain([&*script]).collect();
        run("ssh", &arguments)
    }
}

impl Drop for EmulatedMachine {
    fn drop(&mut self) {
        // It may have ended by itself.
        let _ = self.qemu.kill();
        let _ = self.qemu.wait();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_emulated_debian_13_serves_the_users_repository_within_a_memory_limit() -> Result<()> {
    let test = "an_emulated_debian_13_serves_the_users_repository_within_a_memory_limit";
    let has = |program: &str| need::have(need::program(program), program, test);
    let Some(oast) = need::oast(test).filter(|_| hosts::possible(test) && has(QEMU) && has("ssh"))
    else {
        return Ok(());
    };
    let machine =
        EmulatedMachine::boot(&HostImage::provide_from(&oast, "debian-13").await?, &oast)?;
    let archive = PublicArchive::start()?;
    let address = archive.url().trim_start_matches("http://");
    machine.run_script(
        &format!("-R {address}:{address}"),
        "grep memory /sys/fs/cgroup/cgroup.controllers",
    )?;
    let host = UserHost::set_up(
        archive,
        Box::new(move |script| machine.run_script("", script)),
    )?;
    expect_texts(
        &host.as_user("cat /proc/self/cgroup")?,
        &["0::/user.slice", "/session-"],
    )?;
    let readme = ReadmeText::read(false)?;
    readme.follow(&host, AptSources::Debian13)?;

    readme.in_repository(&host, "echo '  local: { memory: 256MiB }' >> farm.yaml")?;
    readme.deploy_page(&host, "limited")?;
    // `tail` keeps a line in memory until it ends.
    let allocate = |size: &str| {
        format!(
            "oast fleet exec app-staging -T -- sh -c 'head -c {size} /dev/zero | tail > /dev/null'"
        )
    };
    readme.in_repository(
        &host,
        &format!("{}\n! {}", allocate("16M"), allocate("512M")),
    )?;
    let kill = [
        "limit 262144kB",
        "CONSTRAINT_MEMCG",
        "user@1500.service",
        "task=tail",
    ];
    expect_texts(&host.as_root("dmesg")?, &kill)?;
    host.stop_farm()
}
