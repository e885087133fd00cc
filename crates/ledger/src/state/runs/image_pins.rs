//! Records which image each registry tag meant when a run first looked it up.
//!
//! Later attempts receive these digests, so that a tag that moves cannot mix two images in one bake.

use std::collections::BTreeSet;

use oast_model::document::image_reference::is_image_digest;
use oast_model::feature::Feature;
use oast_model::ids::{RunId, TaskId};
use oast_model::pipeline::ImagePins;
use oast_model::task::{Task, TaskKind, TaskOwner};

use crate::state::{CommandRejection, CommandReply, Ledger};

/// Adds a worker's pins to its task. Repeating a report changes nothing.
pub(crate) fn record_pins(
    ledger: &mut Ledger,
    id: TaskId,
    pins: ImagePins,
) -> Result<CommandReply, CommandRejection> {
    let task = ledger.tasks.get(&id).expect("a live lease has a task");
    let images = named_images(ledger, task);
    for (reference, digest) in &pins {
        let is_free = task.pins.get(reference).is_none_or(|first| first == digest);
        if !(images.contains(reference) && is_image_digest(digest) && is_free) {
            return Err(CommandRejection::WrongState(format!(
                "task {id} does not use the reported registry image"
            )));
        }
    }
    let task = ledger.tasks.get_mut(&id).expect("a live lease has a task");
    task.pins.extend(pins);
    Ok(CommandReply::Done)
}

/// Gives the bake of a retry the pins of the run whose steps it reuses.
pub(super) fn inherit_pins(ledger: &mut Ledger, run: RunId, pins: ImagePins) {
    let tasks = ledger.runs.get(&run).into_iter().flat_map(|run| &run.tasks);
    let mut tasks = tasks.filter_map(|id| ledger.tasks.get(id));
    let bake = tasks.find(|task| task.kind == TaskKind::Bake);
    if let Some(id) = bake.map(|task| task.id).filter(|_| !pins.is_empty()) {
        // A bake without valid pins resolves its tags again.
        let _ = record_pins(ledger, id, pins);
    }
}

/// The full names of the images that a task may pin.
fn named_images(ledger: &Ledger, task: &Task) -> BTreeSet<String> {
    let run = match (&task.owner, &task.kind) {
        (TaskOwner::Run(run), TaskKind::Bake) if ledger.has(Feature::RegistryImages) => {
            ledger.runs.get(run)
        }
        _ => None,
    };
    let pipeline = run.and_then(|run| run.pipeline.as_ref());
    let images = pipeline.map(|pipeline| pipeline.bake.registry_images());
    let images = images.unwrap_or_default().into_iter();
    let references = images.filter_map(|image| image.parse().ok());
    references.map(|reference| reference.to_string()).collect()
}
