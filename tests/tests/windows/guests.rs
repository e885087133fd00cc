//! Gives each running VM of the simulated Azure a [`WindowsHost`], and runs its Run Commands there.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use anyhow::{Context as _, Result};
use oast_azure_sim::state::{GuestScript, RunningMachine, ScriptResult, ScriptRunner};

use super::machine::{WindowsHost, WindowsTools};

/// All machines. Clones share them.
#[derive(Clone, Debug)]
pub struct WindowsGuests(Arc<Mutex<GuestTable>>);

#[derive(Debug)]
struct GuestTable {
    tools: WindowsTools,
    port: u16,
    /// The disk after each script, by its number.
    disks: tempfile::TempDir,
    saved: usize,
    /// By VM and disk.
    hosts: BTreeMap<(String, u64), (RunningMachine, WindowsHost)>,
}

impl WindowsGuests {
    /// Their sites listen on `port`.
    pub fn new(tools: &WindowsTools, port: u16) -> Result<WindowsGuests> {
        Ok(WindowsGuests(Arc::new(Mutex::new(GuestTable {
            tools: tools.clone(),
            port,
            disks: tempfile::tempdir()?,
            saved: 0,
            hosts: BTreeMap::new(),
        }))))
    }

    /// Ends the processes of the machines that no longer run.
    pub fn keep_only(&self, running: &[RunningMachine]) {
        let mut table = self.0.lock().expect("no panic");
        let runs = |(id, disk): &(String, u64)| {
            let mut all = running.iter();
            all.any(|one| one.vm_id == *id && one.reimages == *disk)
        };
        table.hosts.retain(|key, _| runs(key));
    }

    /// Restarts a machine behind the farm's back.
    pub fn reboot(&self, machine: &RunningMachine) -> Result<()> {
        let table = self.0.lock().expect("no panic");
        let host = table.hosts.get(&(machine.vm_id.clone(), machine.reimages));
        host.context("it has run no script")?.1.reboot()
    }
}

impl GuestTable {
    fn run(&mut self, script: &GuestScript) -> Result<ScriptResult> {
        let machine = script.machine.clone().context("a running machine")?;
        let key = (machine.vm_id.clone(), machine.reimages);
        let known = self.hosts.get(&key).map(|(known, _)| known);
        let boots = known.is_none_or(|known| known.booted != machine.booted);
        if boots {
            // An earlier machine at its address has lost it.
            self.hosts
                .retain(|_, (one, _)| one.address != machine.address);
            let disk = script.layers.last();
            let disk = disk.map(|layer| self.disks.path().join(layer.to_string()));
            let url = format!(
                "http://{}:{}",
                machine.address.context("an address")?,
                self.port
            );
            let host = WindowsHost::new(&self.tools, disk.as_deref(), &url)?;
            self.hosts.insert(key.clone(), (machine, host));
        }
        let (_, host) = &self.hosts[&key];
        script
            .data_disk
            .iter()
            .try_for_each(|disk| host.attach(disk))?;
        let protected = script.environment.first().map(|(_, value)| value.as_str());
        let ran = host.run_text(&script.text, protected, boots)?;
        self.saved += 1;
        host.save_disk(&self.disks.path().join(self.saved.to_string()))?;
        Ok(ScriptResult {
            exit: ran.exit,
            stdout: ran.stdout,
            stderr: ran.stderr,
            layer: self.saved,
        })
    }
}

impl ScriptRunner for WindowsGuests {
    fn run(&mut self, script: &GuestScript) -> ScriptResult {
        let mut table = self.0.lock().expect("no panic");
        tokio::task::block_in_place(|| table.run(script)).expect("the script ran")
    }
}
