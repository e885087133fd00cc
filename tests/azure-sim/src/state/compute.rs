//! The state of VMs and scale sets, and the addresses and capacity that they use.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use serde_json::Value;

use crate::time::Moment;
use crate::wire::problem::Problem;

/// A VM's power state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Power {
    /// Being created or started.
    Starting,
    /// Running.
    Running,
    /// Stopped, but still billed.
    Stopped,
    /// Stopped, with its cores released.
    Deallocated,
}

/// The service's internal state for a VM.
#[derive(Clone, Debug)]
pub struct Vm {
    /// A GUID.
    pub id: String,
    /// Its power state.
    pub power: Power,
    /// It has been generalised and can no longer run.
    pub generalized: bool,
    /// When it entered the current power state.
    pub since: Moment,
    /// When it will be evicted.
    pub eviction: Option<(String, Moment)>,
    /// Boots since creation, including reimages.
    pub boots: u64,
    /// What it was created with, which no response contains.
    pub custom_data: Option<String>,
}

/// The service's internal state for a scale set.
#[derive(Clone, Debug)]
pub struct Set {
    pub(crate) unique_id: String,
    /// Incremented when the VM profile changes.
    pub(crate) model: u64,
    /// The number of the next instance.
    pub(crate) next: u64,
    /// How many of the instances being created will fail, and with which error.
    pub(crate) doomed: Option<(u64, Problem)>,
    pub(crate) upgrade: Option<Upgrade>,
}

/// The action applied to instances when an operation completes.
#[derive(Clone, Debug)]
pub enum Deed {
    /// The instances are updated to the set's model.
    Upgrade,
    /// The instances are deleted.
    Delete,
    /// The instances' power state changes.
    Power(Power),
    /// The instances restart.
    Restart,
    /// The instances restart with a new disk from their own image.
    Reimage,
}

/// The service's internal state for an instance.
#[derive(Clone, Debug)]
pub struct Instance {
    /// Its number in the set.
    pub number: u64,
    /// The revision of the set's profile that it runs.
    pub model: u64,
    pub(crate) power: Power,
    pub(crate) since: Moment,
    pub(crate) vm_id: String,
    /// How often it got a new OS disk.
    pub(crate) reimages: u64,
    /// The set's VM size when the instance was created or upgraded.
    pub(crate) size: String,
    pub(crate) spot: Option<String>,
    /// The profile has an extension that reports health.
    pub(crate) reports: bool,
    pub(crate) eviction: Option<(String, Moment)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    Batch,
    Look,
    Next,
}

/// A rolling upgrade.
#[derive(Clone, Debug)]
pub struct Upgrade {
    pub(crate) generation: u64,
    pub(crate) code: &'static str,
    pub(crate) phase: Phase,
    pub(crate) began: Moment,
    pub(crate) acted: Moment,
    pub(crate) action: &'static str,
    pub(crate) pending: Vec<String>,
    pub(crate) batch: Vec<String>,
    pub(crate) good: Vec<String>,
    pub(crate) bad: Vec<String>,
    pub(crate) error: Option<Value>,
}

/// Private addresses of interfaces, whatever their subnet.
#[derive(Debug, Default)]
pub struct Addresses {
    pub(crate) given: BTreeMap<String, Ipv4Addr>,
    pub(crate) made: u16,
    /// The number of requests to public addresses, which selects the next pool member.
    pub(crate) requests: usize,
}

/// Limits and shortages.
#[derive(Debug, Default)]
pub struct Capacity {
    /// Cores by region and name of the limit: a family, `cores` or `lowPriorityCores`.
    pub limits: BTreeMap<(String, String), u64>,
    /// Sizes that are currently unavailable in a region.
    pub short: Vec<(String, String)>,
}
