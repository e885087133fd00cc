//! The serial log of a VM or an instance. No guest runs, so it says what the simulator assumes.

use serde_json::json;

use super::provisioning;
use crate::store::Resource;
use crate::wire::http::Reply;
use crate::wire::json;
use crate::wire::problem::Problem;
use crate::world::World;

const LINK_MS: u64 = 2 * 3600 * 1000;

/// Answers `retrieveBootDiagnosticsData` with URLs below `base`.
pub(super) fn links(world: &mut World, machine: &Resource, base: &str) -> Result<Reply, Problem> {
    let (name, properties) = (&machine.name, &machine.body["properties"]);
    if json::at(properties, "diagnosticsProfile.bootDiagnostics.enabled") != Some(&json!(true)) {
        let message = format!("Boot diagnostics are not enabled for VM '{name}'.");
        return Err(Problem::new(409, "OperationNotAllowed", message));
    }
    let end = match provisioning::behavior(world, properties).reports_ready {
        true => "[\x1b[0;32m  OK  \x1b[0m] The guest reported ready.",
        false => "[\x1b[0;1;31mFAILED\x1b[0m] The guest did not report ready.",
    };
    let log = format!("Simulated console of {name}\r\n{end}\r\n");
    let blob = world.blobs.create_with(log.as_bytes(), &mut world.dice);
    let until = world.now.after(LINK_MS);
    let link = world
        .blobs
        .grant(&blob, false, until, base, &mut world.dice);
    let links = json!({
        "consoleScreenshotBlobUri": format!("{link}&screenshot={name}"),
        "serialConsoleLogBlobUri": link,
    });
    Ok(Reply::json(200, links))
}
