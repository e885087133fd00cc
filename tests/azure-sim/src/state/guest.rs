//! The scripts that run in VMs, and their results.

use std::collections::BTreeMap;
use std::fmt;
use std::net::Ipv4Addr;

use crate::time::Moment;

/// A script's run and result.
#[derive(Clone, Debug)]
pub struct Run {
    /// Start time.
    pub began: Moment,
    /// End time.
    pub ends: Moment,
    /// Exit code.
    pub exit: i64,
    /// Standard output.
    pub stdout: String,
    /// Standard error.
    pub stderr: String,
    /// It was stopped at its time limit.
    pub timed_out: bool,
    /// How often its managed Run Command was updated before.
    pub sequence: u64,
    /// What it leaves running in the background fails.
    pub detached_fails: bool,
    /// Its result never reaches Azure.
    pub unreported: bool,
}

#[derive(Clone, Debug)]
pub(crate) struct Rule {
    pub(crate) contains: String,
    pub(crate) exit: i64,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
    pub(crate) ms: Option<u64>,
    pub(crate) detached_fails: bool,
    pub(crate) unreported: bool,
}

/// The script rules and the record of runs.
#[derive(Debug, Default)]
pub struct Guests {
    /// Executes managed Run Commands.
    pub runner: Option<Box<dyn ScriptRunner>>,
    pub(crate) rules: Vec<Rule>,
    pub(crate) runs: Vec<(String, String, Moment)>,
    pub(crate) health: Vec<(String, String)>,
    pub(crate) given: BTreeMap<String, String>,
}

/// A running VM or scale set instance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RunningMachine {
    /// Its resource ID.
    pub id: String,
    /// The ID in its attested documents.
    pub vm_id: String,
    /// Its private address.
    pub address: Option<Ipv4Addr>,
    /// The ID of the image that its OS disk was made from.
    pub image: String,
    /// How often it got a new OS disk.
    pub reimages: u64,
    /// When it booted.
    pub booted: Moment,
}

/// A managed Run Command, as the handler receives it.
#[derive(Debug)]
pub struct GuestScript {
    /// The script.
    pub text: String,
    /// Named parameters, which become environment variables.
    pub environment: Vec<(String, String)>,
    /// The machine that runs it.
    pub machine: Option<RunningMachine>,
    /// The [`ScriptResult::layer`] of each script that has run on this disk, oldest first.
    pub layers: Vec<usize>,
    /// The uploaded content of the first data disk.
    pub data_disk: Option<Vec<u8>>,
}

/// How a script ended.
#[derive(Debug)]
pub struct ScriptResult {
    /// The exit code.
    pub exit: i64,
    /// The complete standard output.
    pub stdout: String,
    /// The complete standard error.
    pub stderr: String,
    /// Identifies the changes to the file system.
    pub layer: usize,
}

/// Runs the scripts of managed Run Commands. Without one, rules decide how scripts end.
pub trait ScriptRunner: fmt::Debug + Send {
    /// Runs a script to its end.
    fn run(&mut self, script: &GuestScript) -> ScriptResult;
}
