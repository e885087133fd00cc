//! Kills members and workers at random. systemd starts them again.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use oast_tests::dice::Dice;

use super::site::{DAEMONS, InstalledDaemon, InstalledFarm};

/// A killed member is back before the next kill, so that a majority remains.
const SHORTEST_PAUSE_SECONDS: u64 = 20;
const FURTHER_PAUSE_SECONDS: u64 = 80;

#[derive(Debug)]
pub struct ProcessKiller {
    dice: Dice,
    victims: Vec<InstalledDaemon>,
}

impl ProcessKiller {
    pub fn new(dice: Dice) -> ProcessKiller {
        let victims = Vec::new();
        ProcessKiller { dice, victims }
    }

    pub fn kills(&self) -> usize {
        self.victims.len()
    }

    pub fn kill_until(&mut self, farm: &InstalledFarm, end: Instant) -> Result<()> {
        loop {
            let pause = SHORTEST_PAUSE_SECONDS + self.dice.below(FURTHER_PAUSE_SECONDS);
            if !farm.rest(Duration::from_secs(pause), end) {
                return Ok(());
            }
            let leader = leading_member(farm)?;
            // The local cloud is spared: its restart takes the instances with it.
            let candidates = [&DAEMONS[..DAEMONS.len() - 1], &[leader]].concat();
            let victim = self.dice.one(&candidates);
            let pid = format!("$(systemctl show -P MainPID oast-{})", victim.role);
            let kill = format!("pid={pid}; test $pid != 0; kill -KILL $pid");
            farm.hosts.on(victim.host, &kill)?;
            self.victims.push(victim);
            let remark = if victim == leader { ", the leader" } else { "" };
            farm.report(&format!("killed {victim}{remark}"));
            let is_back = format!("sleep 3; test {pid} != 0");
            farm.hosts.eventually(victim.host, &is_back)?;
        }
    }

    /// The daemons that restarted more often than they were killed, or logged a panic.
    pub fn unplanned_ends(&self, farm: &InstalledFarm) -> Result<Vec<String>> {
        let mut faults = Vec::new();
        for daemon in DAEMONS {
            let count = format!("systemctl show -P NRestarts oast-{}", daemon.role);
            let restarts: usize = farm.hosts.on(daemon.host, &count)?.trim().parse()?;
            let kills = self.victims.iter().filter(|it| **it == daemon).count();
            if restarts != kills {
                faults.push(format!("{daemon}: {restarts} restarts after {kills} kills"));
            }
            let journal = farm.journal(daemon)?;
            let panic = journal.lines().find(|line| line.contains("panicked"));
            faults.extend(panic.map(|line| format!("{daemon}: {line}")));
        }
        Ok(faults)
    }
}

fn leading_member(farm: &InstalledFarm) -> Result<InstalledDaemon> {
    let find = "oast operator raft list-peers | grep -F .example | grep -w leader";
    let row = farm.hosts.eventually("op", find)?;
    let mut daemons = DAEMONS.into_iter();
    let leader = daemons.find(|daemon| row.contains(&format!("{}.example", daemon.host)));
    leader.with_context(|| format!("no member is named in {row}"))
}
