//! Runs the scripts of the Azure template's machines, without any route to the outside.
//!
//! On Azure, the CustomScript extension runs them. Here cloud-init does, from a NoCloud seed.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, ensure};
use oast_azure_sim::time::Pace;
use oast_azure_sim::wire::http::Method;
use oast_azure_sim::world::{Settings, World};
use oast_tests::hosts::{Hosts, run};
use oast_tests::need;
use oast_tests::small::{self, Small};
use serde_json::{Value, json};

use super::{InstallMedia, fails};

const MEMBERS: [&str; 3] = ["m1", "m2", "m3"];
/// The stages of a boot. Recent versions look for the seed folder only in the first.
const CLOUD_INIT: &str =
    "cloud-init init --local && cloud-init init && cloud-init modules --mode final";
const META_DATA: &str = "instance-id: test\n";

fn azure_file(name: &str) -> PathBuf {
    need::workspace().join("deploy/azure").join(name)
}

/// The template with its parameters.
struct TemplateDeployment {
    template: Value,
    parameters: Value,
    package_url: String,
    checksum: String,
}

impl TemplateDeployment {
    /// Runs `prepare.sh` through `shell`, which must find that file in its working directory.
    /// Machines find the package in `/root`.
    fn prepare(
        package: &Path,
        shell: impl FnOnce(&str) -> Result<String>,
    ) -> Result<TemplateDeployment> {
        let parameters = shell(
            "sh prepare.sh --store share acme secrets > log 2>&1 || cat log; cat secrets/parameters.json",
        )?;
        let name = package.file_name().context("a file name")?.display();
        let checksum = run("sha256sum", &[&package.to_string_lossy()])?;
        let template = fs::read(azure_file("azuredeploy.json"))?;
        Ok(TemplateDeployment {
            template: serde_json::from_slice(&template)?,
            parameters: serde_json::from_str(&parameters).context(parameters)?,
            package_url: format!("file:///root/{name}"),
            checksum: checksum[..64].to_owned(),
        })
    }

    /// Prepares it in root's home on the operator's host.
    fn on_host(hosts: &Hosts, package: &Path) -> Result<TemplateDeployment> {
        hosts.give("op", &azure_file("prepare.sh"))?;
        Self::prepare(package, |script| hosts.on("op", &format!("cd; {script}")))
    }

    /// Prepares it without hosts, which only one test at a time can have.
    fn in_folder(folder: &Path, oast: &Path, package: &Path) -> Result<TemplateDeployment> {
        fs::copy(azure_file("prepare.sh"), folder.join("prepare.sh"))?;
        symlink(oast, folder.join("oast"))?;
        Self::prepare(package, |script| {
            let script = format!("cd \"$0\"; PATH=$0:$PATH; {script}");
            run("sh", &["-ec", &script, &folder.to_string_lossy()])
        })
    }

    /// Deploys the template to the simulator, and returns the script of one VM.
    fn script(&self, machine: &str, more: &Value) -> Result<String> {
        let mut parameters = self.parameters["parameters"].clone();
        let common = json!({
            "farm": "acme", "package": self.package_url, "packageSha256": self.checksum,
            "sshKey": "ssh-ed25519 AAAA",
            // Otherwise, workers and members would ask an address that only Azure has for their identity.
            "workerSettings": {"azure": null}, "exportRecords": false,
        });
        for values in [&common, more] {
            for (name, value) in values.as_object().context("parameters")? {
                parameters[name] = json!({"value": value});
            }
        }
        let mut world = World::new(Settings {
            pace: Pace::Stepped,
            anonymous: true,
            ..Settings::default()
        });
        let mut ask = |method: Method, path: &str, body: Value| {
            world.ask(method, path, &body).map_err(|why| anyhow!(why))
        };
        let groups = "/subscriptions/s/resourceGroups";
        for name in ["acme", "acme-fleets"] {
            let path = format!("{groups}/{name}?api-version=2021-04-01");
            ask(Method::Put, &path, json!({"location": "westeurope"}))?;
        }
        let group = format!("{groups}/acme");
        let deployment =
            json!({"group": group, "template": self.template, "parameters": parameters});
        ask(Method::Post, "/__sim/deployments", deployment)?;
        let script = world.deployments.script(machine).context("a script")?;
        Ok(format!("{script}\n"))
    }

    /// The share's name does not resolve, so the mount fails where no bind mount replaces it.
    fn member(&self, index: usize) -> Result<String> {
        self.script(&format!("acme-member-{}", index + 1), &json!({}))
    }

    fn worker(&self, token: &Value) -> Result<String> {
        let values =
            json!({"workerTokens": {"tokens": [token["token"]]}, "authorityPin": token["caHash"]});
        self.script("acme-worker-1", &values)
    }
}

fn seed(hosts: &Hosts, host: &str, script: &str) -> Result<()> {
    let routes = hosts.on(host, "ip route show default")?;
    ensure!(routes.is_empty(), "{host} has a route out: {routes}");
    let sources = hosts.on(host, "grep -rh ^datasource_list /etc/cloud")?;
    ensure!(sources == "datasource_list: [NoCloud, None]\n", "{sources}");
    hosts.write(host, "/var/lib/cloud/seed/nocloud-net/meta-data", META_DATA)?;
    hosts.write(host, "/var/lib/cloud/seed/nocloud-net/user-data", script)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_machines_of_the_azure_template_become_a_farm() -> Result<()> {
    let test = "the_machines_of_the_azure_template_become_a_farm";
    let Some(media) = InstallMedia::provide(test).await? else {
        return Ok(());
    };
    let hosts = media.boot(&MEMBERS, &["w1"])?;
    for (name, address) in [("op", 9), ("m1", 11), ("m2", 12), ("m3", 13), ("w1", 99)] {
        hosts.on(name, &format!("ip addr add 10.20.0.{address}/16 dev eth0"))?;
        hosts.give(name, &media.package)?;
    }
    let deployment = TemplateDeployment::on_host(&hosts, &media.package)?;
    for (index, name) in MEMBERS.into_iter().enumerate() {
        seed(&hosts, name, &deployment.member(index)?)?;
        hosts.on(name, CLOUD_INIT).context(name)?;
        hosts.eventually(name, "pgrep -u oast -x oast")?;
    }
    hosts.on(
        "op",
        "cd; oast operator init --dir secrets/pki --for-team demo",
    )?;
    let create = "oast operator worker-token create --name acme-worker-1 -o json";
    let worker = deployment.worker(&serde_json::from_str(&hosts.on("op", create)?)?)?;
    seed(&hosts, "w1", &worker)?;
    hosts.on("w1", CLOUD_INIT)?;
    hosts.eventually("op", "oast worker list | grep acme-worker-1")?;

    // A second deployment runs the scripts again, with the used token.
    hosts.on("w1", "sed -i '1i slots = 3' /etc/oast/worker.toml")?;
    hosts.on("w1", &worker)?;
    hosts.on("w1", "grep -x 'slots = 3' /etc/oast/worker.toml")?;
    an_account_is_refused_before_the_migration(&hosts, &deployment)?;
    hosts.on(
        "op",
        "curl -fsS http://10.20.0.99:9100/metrics | grep ^oast_",
    )?;
    upgrade_stops_at_a_broken_member(&hosts, &deployment.member(1)?)?;

    // A worker with an expired certificate joins again with a new token.
    let expire = "cd; oast operator pki init --name old
        oast operator pki issue member old --host old --life 1s
        cat pki/members/old/identity.pem > /var/lib/oast/worker/tls/identity.pem; sleep 2";
    hosts.on("w1", expire)?;
    hosts.on(
        "w1",
        &deployment.worker(&serde_json::from_str(&hosts.on("op", create)?)?)?,
    )?;

    bakes_with_three_voters(&hosts)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bare_program_and_certificates_without_a_configuration_become_a_farm() -> Result<()> {
    let test = "a_bare_program_and_certificates_without_a_configuration_become_a_farm";
    let Some(media) = InstallMedia::provide(test).await? else {
        return Ok(());
    };
    let hosts = media.boot(&MEMBERS, &["w1"])?;
    let program = hosts.path("op", "/usr/bin/oast")?;
    hosts.on("op", "ip addr add 10.20.0.9/16 dev eth0")?;
    for (name, address) in [("m1", 11), ("m2", 12), ("m3", 13), ("w1", 99)] {
        hosts.on(name, &format!("ip addr add 10.20.0.{address}/16 dev eth0"))?;
        hosts.give(name, &program)?;
    }
    // Azure creates this account for `adminUsername=oast`.
    hosts.on("w1", "useradd --create-home oast")?;
    let mut deployment = TemplateDeployment::on_host(&hosts, &program)?;
    let strip =
        "cd /root/secrets/pki; rm members.toml peer.token members/*/*.toml members/*/*.token";
    hosts.on("op", strip)?;
    for (index, name) in MEMBERS.into_iter().enumerate() {
        let pack = format!("tar -C /root/secrets/pki/members/{name} -cf - . | base64 -w0");
        deployment.parameters["parameters"]["memberCertificates"]["value"]["members"][index] =
            hosts.on("op", &pack)?.into();
    }
    // The default member secret depends on the parameters, so all scripts must get the same ones.
    for (index, name) in MEMBERS.into_iter().enumerate() {
        hosts.write(name, "/root/install.sh", &deployment.member(index)?)?;
        let output = hosts.on(name, "sh /root/install.sh 2>&1").context(name)?;
        for parameter in ["package", "memberCertificates"] {
            let warning = format!("warning: the parameter `{parameter}`");
            ensure!(output.contains(&warning), "{output}");
        }
    }
    let secret = hosts.on("m1", "cat /etc/oast/member/peer.token")?;
    hosts.write("op", "/root/secrets/pki/peer.token", &secret)?;
    let init = "cd; oast operator init --dir secrets/pki --for-team demo \
        --name acme --addr https://10.20.0.11:7443";
    hosts.on("op", init)?;
    let create = "oast operator worker-token create --name acme-worker-1 -o json";
    let worker = deployment.worker(&serde_json::from_str(&hosts.on("op", create)?)?)?;
    hosts.on("w1", &worker)?;
    bakes_with_three_voters(&hosts)
}

/// The member keeps running on its share.
fn an_account_is_refused_before_the_migration(
    hosts: &Hosts,
    deployment: &TemplateDeployment,
) -> Result<()> {
    let script = deployment.script("acme-member-1", &json!({"store": "account"}))?;
    hosts.write("m1", "/root/upgrade.sh", &script)?;
    fails(hosts, "m1", "sh /root/upgrade.sh", &["store migrate"])?;
    let unchanged = "grep ^store_dir /etc/oast/member/coordinator.toml
        systemctl is-active oast-coordinator";
    hosts.on("m1", unchanged).map(drop)
}

/// Bakes a small image, and checks that every member votes.
fn bakes_with_three_voters(hosts: &Hosts) -> Result<()> {
    Small::make()?.lay_out(&hosts.path("op", "/root/app")?)?;
    let pipeline = small::pipeline("demo", "app", "    - run: write /srv/baked yes\n", "");
    hosts.write("op", "/root/app/oast.yaml", &pipeline)?;
    let bake = "cd /root/app; echo 1 > version; git init -q; git add .; oast run --timeout 2m";
    hosts.on("op", bake)?;
    hosts.on("op", "oast image show app")?;
    let peers = hosts.on("op", "oast operator raft list-peers")?;
    ensure!(peers.matches("voter").count() == 3, "{peers}");
    Ok(())
}

/// The script fails if the member does not come back, and otherwise ends only once it is ready.
fn upgrade_stops_at_a_broken_member(hosts: &Hosts, script: &str) -> Result<()> {
    let config = "/etc/oast/member/coordinator.toml";
    hosts.write("m2", "/root/upgrade.sh", script)?;
    hosts.on("m2", &format!("sed -i '1i misspelled = 1' {config}"))?;
    let expected = ["misspelled", "oast-coordinator is not healthy"];
    fails(hosts, "m2", "sh /root/upgrade.sh", &expected)?;
    let status = hosts.on(
        "m2",
        "systemctl show -P ExecMainStatus -P NRestarts oast-coordinator | sort",
    )?;
    ensure!(status == "0\n78\n", "{status}");
    let repair = format!(
        "sed -i /^misspelled/d {config}; sh /root/upgrade.sh
        curl -fsS --cacert /etc/oast/member/ca.pem https://10.20.0.12:7443/readyz"
    );
    hosts.on("m2", &repair).map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn no_member_starts_when_the_share_cannot_be_mounted() -> Result<()> {
    let test = "no_member_starts_when_the_share_cannot_be_mounted";
    let Some(media) = InstallMedia::provide(test).await? else {
        return Ok(());
    };
    let hosts = media.boot(&[], &[])?;
    let deployment = TemplateDeployment::on_host(&hosts, &media.package)?;
    seed(&hosts, "op", &deployment.member(0)?)?;
    fails(&hosts, "op", CLOUD_INIT, &["mount.nfs"])?;
    fails(
        &hosts,
        "op",
        "systemctl is-active oast-coordinator",
        &["inactive"],
    )?;
    // The same holds after a reboot of a member that was fully installed.
    hosts.on(
        "op",
        "cp -r /root/secrets/pki/members/m1 /etc/oast/member; systemctl daemon-reload",
    )?;
    fails(
        &hosts,
        "op",
        "systemctl start oast-coordinator",
        &["failed"],
    )?;
    let written = hosts.on("op", "find /var/lib/oast -type f")?;
    ensure!(written.is_empty(), "{written}");
    Ok(())
}

/// User data of the VM: provides the address, the disk and the share, then runs the template's script.
const VM_USER_DATA: &str = "#!/bin/sh -e
exec > /dev/ttyS1 2>&1
trap 'journalctl -n 20 -u oast-coordinator | cat; systemctl poweroff -ff' EXIT
mount -o ro LABEL=CIDATA /root
rm -f /etc/apt/sources.list /etc/apt/sources.list.d/*
ip addr add 10.20.0.11/32 dev lo
mkdir -p /srv/share /srv/disk/shared /var/lib/oast
mount --bind /srv/disk /var/lib/oast
mount --bind /srv/share /var/lib/oast/shared
sh /root/member.sh
curl -fsS --retry 30 --retry-delay 2 --retry-all-errors -o /dev/null \\
  --cacert /etc/oast/member/ca.pem https://10.20.0.11:7443/metrics
echo member answers as $(ps -o user= -C oast)
";

#[tokio::test(flavor = "multi_thread")]
async fn an_emulated_vm_boots_into_a_running_member() -> Result<()> {
    let test = "an_emulated_vm_boots_into_a_running_member";
    let qemu = "qemu-system-x86_64";
    let media = InstallMedia::provide(test).await?;
    let Some(media) = media.filter(|_| need::have(need::program(qemu), qemu, test)) else {
        return Ok(());
    };
    let folder = tempfile::tempdir()?;
    let script =
        TemplateDeployment::in_folder(folder.path(), &media.oast, &media.package)?.member(0)?;
    let seed = folder.path().join("seed");
    fs::create_dir(&seed)?;
    for (name, text) in [
        ("meta-data", META_DATA),
        ("user-data", VM_USER_DATA),
        ("member.sh", &script),
    ] {
        fs::write(seed.join(name), text)?;
    }
    fs::copy(
        &media.package,
        seed.join(media.package.file_name().context("a file name")?),
    )?;
    let at = folder.path().display();
    let options = format!(
        "900 {qemu} -machine q35 -accel tcg -m 1536 -nic none -display none -no-reboot
        -serial file:{at}/console -serial file:{at}/output
        -drive if=pflash,format=raw,readonly=on,file=/usr/share/OVMF/OVMF_CODE_4M.fd
        -drive if=pflash,format=raw,snapshot=on,file=/usr/share/OVMF/OVMF_VARS_4M.fd
        -drive if=virtio,readonly=on,driver=vvfat,label=CIDATA,dir={at}/seed -drive"
    );
    let disk = format!(
        "if=virtio,format=raw,snapshot=on,file={}",
        media.image.disk.display()
    );
    let arguments: Vec<&str> = options.split_whitespace().chain([&*disk]).collect();
    let ended = run("timeout", &arguments);
    let [console, output] = ["console", "output"].map(|name| {
        String::from_utf8_lossy(&fs::read(folder.path().join(name)).unwrap_or_default())
            .into_owned()
    });
    ensure!(
        output.contains("member answers as oast"),
        "{console}\n{output}\n{ended:?}"
    );
    Ok(())
}
