//! What the daemons hold while the farm is at rest, and how much of it may grow.

use std::fmt;

use anyhow::{Context, Result};

use super::site::{DAEMONS, InstalledDaemon, InstalledFarm};

/// The growth that is allowed in the last quarter, when no daemon has restarted for a quarter.
const MEMORY_GROWTH_MIB: u64 = 32;
const DESCRIPTOR_GROWTH: u64 = 8;
/// The growth of each directory for a push of one line. Caches and the store keep it for days.
const DISK_MIB_PER_PUSH: u64 = 20;

/// Prints the fields of [`DaemonResources`]. Requests come and go, so it counts descriptors ten times.
const READ_DAEMON: &str = r#"pid=$(systemctl show -P MainPID oast-$ROLE)
awk '/^RssAnon/ { print int($2 / 1024) }' /proc/$pid/status
for round in $(seq 10); do ls /proc/$pid/fd | wc -l; sleep 0.3; done | sort -n | sed -n 1p
cat /proc/1/mountinfo /proc/$pid/mountinfo | wc -l
{ readlink /proc/[0-9]*/ns/pid || true; } | sort -u | wc -l
{ du -smx /var/lib/oast/$ROLE 2> /dev/null || true; } | cut -f1"#;
const READ_STORE: &str = "{ du -smx /var/lib/oast/shared 2> /dev/null || true; } | cut -f1";

#[derive(Clone, Copy, Debug, Default)]
struct DaemonResources {
    memory_mib: u64,
    descriptors: u64,
    /// Those that the daemon sees, and those of its host.
    mounts: u64,
    /// The process namespaces on its host: the host's own, sandboxes and instances.
    namespaces: u64,
    disk_mib: u64,
}

/// The resources of all daemons at one time.
#[derive(Clone, Debug)]
pub struct ResourceReading {
    /// The pushes so far.
    pushes: u32,
    daemons: Vec<(InstalledDaemon, DaemonResources)>,
    store_mib: u64,
}

impl ResourceReading {
    pub fn take(farm: &InstalledFarm, pushes: u32) -> Result<ResourceReading> {
        let mut daemons = Vec::new();
        for daemon in DAEMONS {
            let script = format!("ROLE={}\n{READ_DAEMON}", daemon.role);
            let output = farm.hosts.on(daemon.host, &script)?;
            let mut lines = output.lines();
            let mut next = || -> Result<u64> {
                let number = lines.next().and_then(|line| line.parse().ok());
                number.with_context(|| format!("the resources of {daemon}: {output}"))
            };
            let resources = DaemonResources {
                memory_mib: next()?,
                descriptors: next()?,
                mounts: next()?,
                namespaces: next()?,
                disk_mib: next()?,
            };
            daemons.push((daemon, resources));
        }
        Ok(ResourceReading {
            pushes,
            daemons,
            store_mib: farm.hosts.on("m1", READ_STORE)?.trim().parse()?,
        })
    }
}

impl fmt::Display for ResourceReading {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let titles = "memory MiB  descriptors  mounts  namespaces  disk MiB";
        writeln!(f, "{:<16}{titles}", format!("{} pushes", self.pushes))?;
        for (daemon, it) in &self.daemons {
            writeln!(
                f,
                "{daemon:<16}{:>10}{:>13}{:>8}{:>12}{:>10}",
                it.memory_mib, it.descriptors, it.mounts, it.namespaces, it.disk_mib
            )?;
        }
        writeln!(f, "{:<16}{:>53}", "store", self.store_mib)
    }
}

/// What has grown too much. Memory and descriptors are compared with the reading before the last.
/// The rest outlasts a restart, so it is compared with the first.
pub fn excess_growth(readings: &[ResourceReading]) -> Vec<String> {
    let [first, .., earlier, last] = readings else {
        return vec!["growth needs three readings".to_owned()];
    };
    let disk_growth = u64::from(last.pushes - first.pushes + 1) * DISK_MIB_PER_PUSH;
    let mut faults = Vec::new();
    let mut check = |what: String, before: u64, after: u64, allowed: u64| {
        if after > before + allowed {
            faults.push(format!(
                "{what} grew from {before} to {after}, by more than {allowed}"
            ));
        }
    };
    for (place, (daemon, now)) in last.daemons.iter().enumerate() {
        let (start, recent) = (first.daemons[place].1, earlier.daemons[place].1);
        let of = |what: &str| format!("{daemon}: {what}");
        check(
            of("memory"),
            recent.memory_mib,
            now.memory_mib,
            MEMORY_GROWTH_MIB,
        );
        check(
            of("descriptors"),
            recent.descriptors,
            now.descriptors,
            DESCRIPTOR_GROWTH,
        );
        check(of("mounts"), start.mounts, now.mounts, 0);
        check(of("namespaces"), start.namespaces, now.namespaces, 0);
        check(of("disk"), start.disk_mib, now.disk_mib, disk_growth);
    }
    check(
        "the store".to_owned(),
        first.store_mib,
        last.store_mib,
        disk_growth,
    );
    faults
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_resource_is_reported_only_beyond_its_bound() {
        let reading = |pushes: u32, resources: DaemonResources| ResourceReading {
            pushes,
            daemons: vec![(DAEMONS[0], resources)],
            store_mib: resources.disk_mib,
        };
        let faults = |excess: u64| {
            let start = reading(3, DaemonResources::default());
            let grown = DaemonResources {
                memory_mib: MEMORY_GROWTH_MIB + excess,
                descriptors: DESCRIPTOR_GROWTH + excess,
                mounts: excess,
                namespaces: excess,
                disk_mib: 10 * DISK_MIB_PER_PUSH + excess,
            };
            excess_growth(&[start.clone(), start, reading(12, grown)]).len()
        };
        assert_eq!((faults(0), faults(1)), (0, 6));
    }
}
