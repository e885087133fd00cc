//! A farm from the Debian package, on six hosts with systemd.
//!
//! ```text
//! op          the CLI and the developers' checkouts
//! m1, m2, m3  members
//! w1          the worker that bakes
//! s1          the local cloud, its worker and PostgreSQL
//! ```

use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use oast_tests::hosts::{HostImage, Hosts};

const HOSTS: [&str; 6] = ["op", "m1", "m2", "m3", "w1", "s1"];
pub const MEMBERS: [&str; 3] = ["m1", "m2", "m3"];
pub const CLOUD_HOST: &str = "s1";
/// The sixth address of [`Hosts`].
pub const CLOUD_ADDRESS: &str = "10.77.0.16";
/// This machine, as the hosts see it.
pub const BRIDGE_ADDRESS: &str = "10.77.0.1";

/// A systemd unit of Oast on a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InstalledDaemon {
    pub host: &'static str,
    /// The unit's name after `oast-`, which is also its directory in `/var/lib/oast`.
    pub role: &'static str,
}

impl std::fmt::Display for InstalledDaemon {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(&format!("{} {}", self.host, self.role))
    }
}

const fn daemon(host: &'static str, role: &'static str) -> InstalledDaemon {
    InstalledDaemon { host, role }
}

/// Members, workers, and last the local cloud.
pub const DAEMONS: [InstalledDaemon; 6] = [
    daemon("m1", "coordinator"),
    daemon("m2", "coordinator"),
    daemon("m3", "coordinator"),
    daemon("w1", "worker"),
    daemon("s1", "worker"),
    daemon("s1", "local-cloud"),
];

const START_FARM: &str = r#"cd /root
oast operator pki init --name acme
for host in m1 m2 m3; do oast operator pki issue member $host --host $host.example; done
for host in m1 m2 m3; do
  scp -r pki/members/$host $host.example:/etc/oast/member
  ssh $host.example systemctl enable --now oast-coordinator
done
oast operator init --for-team demo
for host in w1 s1; do oast operator worker-token create --name $host --command | ssh $host.example sh; done
ssh w1.example systemctl enable --now oast-worker
token=$(oast operator token create developer --for-team demo --role operator)
for host in m1 m2 m3; do echo "https://developer:$token@$host.example:7443"; done > .git-credentials
git config --global credential.helper store
git config --global http.sslCAInfo /root/pki/ca.pem
git config --global user.name Developer
git config --global user.email developer@example.com"#;

const START_CLOUD: &str = r#"cd /usr/share/oast/examples/config
sed 's/^connect = .*/connect = ["127.0.0.1:5432"]/' local-cloud.toml > /etc/oast/local-cloud.toml
sed -i '1e cat local-cloud-worker.toml' /etc/oast/worker.toml
head -c 32 /dev/urandom | base64 | install -o oast -m 600 /dev/stdin /etc/oast/local-cloud.token
systemctl enable --now oast-local-cloud oast-worker
apt-get update
DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends postgresql
systemctl start postgresql"#;

/// The hosts, and what the threads that use them share.
#[derive(Debug)]
pub struct InstalledFarm {
    pub hosts: Hosts,
    began: Instant,
    has_failed: AtomicBool,
}

impl InstalledFarm {
    pub async fn install(oast: &Path, package: &Path) -> Result<InstalledFarm> {
        let image = HostImage::provide(oast).await?;
        let hosts = Hosts::boot(&image, &HOSTS, &["m1", "m2", "m3", CLOUD_HOST])?;
        hosts.connect_archive(&["w1", CLOUD_HOST]).await?;
        tokio::task::block_in_place(|| {
            for host in HOSTS {
                hosts.give(host, package)?;
                hosts.on(host, "apt-get install -y /root/*.deb; rm /root/*.deb")?;
            }
            hosts.on("op", START_FARM)?;
            hosts.on(CLOUD_HOST, START_CLOUD)
        })?;
        Ok(InstalledFarm {
            hosts,
            began: Instant::now(),
            has_failed: AtomicBool::new(false),
        })
    }

    /// Prints a line with the time since the installation.
    pub fn report(&self, line: &str) {
        let seconds = self.began.elapsed().as_secs();
        println!("{:>3}:{:02} {line}", seconds / 60, seconds % 60);
    }

    /// Passes a thread's result on. An error ends the other threads at their next pause.
    pub fn stop_on_error(&self, result: Result<()>) -> Result<()> {
        if let Err(error) = &result {
            self.report(&format!("FAILED: {error:#}"));
            self.has_failed.store(true, Ordering::Relaxed);
        }
        result
    }

    /// Waits for `pause`, but not beyond `end`. Returns whether the work goes on.
    pub fn rest(&self, pause: Duration, end: Instant) -> bool {
        std::thread::sleep(pause.min(end.saturating_duration_since(Instant::now())));
        Instant::now() < end && !self.has_failed.load(Ordering::Relaxed)
    }

    /// What the farm's own checks of its store and audit log find.
    pub fn failed_checks(&self) -> Vec<String> {
        let checks = ["oast operator store check --read-all", "oast audit verify"];
        let results = checks.iter().map(|check| self.hosts.on("op", check));
        let errors = results.filter_map(Result::err);
        errors.map(|error| format!("{error:#}")).collect()
    }

    pub fn journal(&self, daemon: InstalledDaemon) -> Result<String> {
        let read = format!("journalctl --no-pager -o short-iso -u oast-{}", daemon.role);
        self.hosts.on(daemon.host, &read)
    }

    pub fn save_journals(&self, folder: &Path) -> Result<()> {
        fs::create_dir_all(folder).with_context(|| folder.display().to_string())?;
        for daemon in DAEMONS {
            let file = folder.join(format!("{}-{}.log", daemon.host, daemon.role));
            fs::write(file, self.journal(daemon)?)?;
        }
        Ok(())
    }
}
