//! Values of released keys that members of an earlier version cannot tell from an absent key.
//!
//! They are left out until the farm has their feature, so that all members apply the same command.
//! Refusing them, like a new key, would break files that work.

use oast_model::feature::Feature;
use oast_model::resource::Resource;
use oast_model::task::{AttemptOutcome, TaskReport, WorkOutput};

use super::{Command, Ledger};

/// Changes a command to what the oldest member that the farm may have decodes.
pub(super) fn reduce_command(ledger: &Ledger, command: &mut Command) {
    if ledger.has(Feature::SerialLogs) {
        return;
    }
    let vm = match command {
        Command::ApplyResource { resource, .. } | Command::ApplyHeld { resource, .. } => {
            match &mut **resource {
                Resource::Fleet(fleet) => fleet.azure.as_mut().map(|it| &mut it.options.vm),
                _ => None,
            }
        }
        Command::Report { report, .. } => match &mut **report {
            TaskReport::Finished(AttemptOutcome::Succeeded(output)) => match &mut **output {
                WorkOutput::Source(source) => Some(&mut source.pipeline.bake.azure.vm),
                _ => None,
            },
            _ => None,
        },
        _ => None,
    };
    if let Some(vm) = vm {
        vm.boot_diagnostics.take_if(|is_on| !*is_on);
    }
}
