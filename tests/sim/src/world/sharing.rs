//! Worlds in which `team-0` shares its image, and `team-1` builds on it.

use oast_ledger::state::{AudienceChange, Command, ImageAudience, Ledger, ScopedKind};
use oast_model::pipeline::{BaseImage, Pipeline};
use oast_model::task::{NamedImage, TaskAssignment, WorkOrder};

use crate::plan::Plan;
use crate::recipe::name;
use crate::rng::Rng;

/// Grants the image to one team or all, or ends every grant.
pub fn user_command(rng: &mut Rng, plan: &Plan, ledger: &Ledger) -> Command {
    let change = match rng.below(4) {
        0 => AudienceChange::Clear,
        kind => AudienceChange::Grant(ImageAudience {
            all: kind == 1,
            teams: (kind > 1).then(|| name("team-1")).into_iter().collect(),
        }),
    };
    let image = name(&plan.key_of(ledger, ScopedKind::Image, 0));
    Command::ShareImage { image, change }
}

/// Makes the shared image the base of the other team's pipeline.
pub fn add_base(plan: &Plan, pipeline: &mut Pipeline) {
    if pipeline.team.as_str() == "team-1" {
        pipeline.bake.from = BaseImage::Image {
            image: name(&format!("team-0/{}", plan.name_of("image", 0))),
            channel: name("candidate"),
        };
    }
}

/// A planted bug: a bake gets its base whether or not that is shared.
pub fn ignore_grants(ledger: &Ledger, assignment: &mut TaskAssignment) {
    if let WorkOrder::Bake { bake, images, .. } = &mut assignment.work
        && let BaseImage::Image { image, channel } = &bake.from
        && let Some(record) = ledger.image_by_shared_name(image)
        && let Some(version) = ledger.versions_of(record).next()
    {
        *images = vec![NamedImage {
            version: version.shared_name(),
            channel: channel.clone(),
            image: version.image.clone(),
            revoked: None,
        }];
    }
}
