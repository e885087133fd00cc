//! Installs the Debian package on containers that run systemd, from an image that Oast baked.

use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use oast_tests::hosts::{self, HostImage, Hosts};
use oast_tests::need;

mod examples;
mod fresh;
mod mistakes;
pub(crate) mod page;
mod runbooks;
mod template;

/// The host image, and the package and binary under test.
pub(crate) struct InstallMedia {
    pub(crate) image: HostImage,
    pub(crate) package: PathBuf,
    oast: PathBuf,
}

impl InstallMedia {
    /// None if this machine cannot run the test.
    pub(crate) async fn provide(test: &str) -> Result<Option<InstallMedia>> {
        let package = std::env::var_os("OAST_PACKAGE").map(PathBuf::from);
        let what = "OAST_PACKAGE, the Debian package: `cargo xtask test install` makes it";
        let possible = need::have(package.is_some(), what, test) && hosts::possible(test);
        let (true, Some(package), Some(oast)) = (possible, package, need::oast(test)) else {
            return Ok(None);
        };
        let image = HostImage::provide(&oast).await?;
        Ok(Some(InstallMedia {
            image,
            package,
            oast,
        }))
    }

    /// Boots hosts and installs the package on `op`, the operator's machine.
    fn boot(&self, members: &[&str], others: &[&str]) -> Result<Hosts> {
        let hosts = Hosts::boot(&self.image, &[&["op"], members, others].concat(), members)?;
        hosts.give("op", &self.package)?;
        hosts.on("op", "apt-get install -y /root/oast_*.deb")?;
        Ok(hosts)
    }
}

/// Runs a script that must fail and print every expected text.
pub(crate) fn fails(hosts: &Hosts, host: &str, script: &str, expected: &[&str]) -> Result<()> {
    let output = hosts
        .on(host, &format!("! ({script}) 2>&1"))
        .context("it should have failed")?;
    for text in expected {
        ensure!(
            output.contains(text),
            "`{script}` did not print `{text}`:\n{output}"
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn hosts_boot_after_a_lingering_network_and_a_failed_boot() -> Result<()> {
    let test = "hosts_boot_after_a_lingering_network_and_a_failed_boot";
    let Some(media) = InstallMedia::provide(test).await? else {
        return Ok(());
    };
    let boot = |names: &[&str]| Hosts::boot(&media.image, names, &[]);
    let first = boot(&["op"])?;
    let _network = std::fs::File::open("/run/netns/oast-op")?;
    drop(first);
    ensure!(boot(&["op", "op"]).is_err(), "two hosts have one name");
    boot(&["op"])?.on("op", "ip link show eth0").map(drop)
}
