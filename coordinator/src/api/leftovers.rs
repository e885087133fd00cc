//! Tells the user what a deletion leaves behind. Each function reads the state before the deletion.

use oast_ledger::state::{FleetRecord, Ledger, RetainedKind, ScopedKind};
use oast_model::azure::DataDiskOptions;
use oast_model::feature::Feature;
use oast_model::principal::Principal;
use oast_model::resource::ResourceKind;

/// What stays when a resource is deleted.
pub(super) fn of_deletion(
    view: &Ledger,
    who: &Principal,
    kind: ResourceKind,
    name: &str,
) -> Vec<String> {
    let key = |kind: ScopedKind| view.resolve_name(kind, who, None, name).unwrap_or_default();
    match kind {
        ResourceKind::Fleet => {
            let fleet = view.fleets().get(key(ScopedKind::Fleet).as_str());
            let deletes_sets = view.has(Feature::FleetTeardown);
            let mut left = fleet.map_or_else(Vec::new, |fleet| of_fleet(fleet, deletes_sets));
            let moved = fleet.filter(|fleet| view.leaves_foreign_disks(&fleet.spec));
            left.extend(moved.map(|fleet| {
                format!(
                    "Its data disks are labeled with its original team, so its name remains in \
                     use: delete them, then run `oast resource release fleet {}`.",
                    fleet.spec.name
                )
            }));
            left
        }
        ResourceKind::Repository => {
            let record = view
                .repositories()
                .get(key(ScopedKind::Repository).as_str());
            let hosted = record.and_then(|record| record.spec.hosted());
            let history = hosted.map(|name| {
                format!(
                    "Its history remains until you run `oast resource release repository {name}`."
                )
            });
            history.into_iter().collect()
        }
        ResourceKind::Team => Vec::new(),
    }
}

fn of_fleet(fleet: &FleetRecord, deletes_sets: bool) -> Vec<String> {
    let mut left = Vec::new();
    let azure = fleet.spec.azure.as_ref();
    if azure.is_some_and(|azure| azure.adopt) {
        left.push(
            "Its adopted scale sets keep running: to remove Oast's tags, run `oast fleet disown`."
                .to_owned(),
        );
        left.extend(fleet.known_good().map(|good| {
            format!(
                "They need {good}, which may now expire or be deleted: to keep it, run `oast \
                 image promote {good} CHANNEL --pin`."
            )
        }));
        left.extend(fleet.restore.map(|_| {
            "The restored farm does not know which version they need, and it may now expire or be \
             deleted: to keep it, run `oast image promote VERSION CHANNEL --pin`."
                .to_owned()
        }));
        return left;
    }
    if fleet.last.is_none() {
        return left;
    }
    if !deletes_sets {
        left.push(
            "Its empty scale sets remain: Oast deletes them only at cluster version 4 or later."
                .to_owned(),
        );
    }
    let mut disks = azure
        .into_iter()
        .flat_map(|azure| &azure.options.data_disks);
    if disks.any(DataDiskOptions::is_persistent) {
        left.push(
            "Its data disks with `deleteOption: Detach` remain: delete them with `az disk delete`."
                .to_owned(),
        );
    }
    left.push(format!(
        "The versions of image {} remain: delete them with `oast image delete`.",
        fleet.spec.channel.image
    ));
    left
}

/// What stays when a name is released.
pub(super) fn of_release(view: &Ledger, kind: RetainedKind) -> Vec<String> {
    let mut left = Vec::new();
    match kind {
        RetainedKind::Repository => {}
        RetainedKind::Fleet => {
            left.push("Any scale sets and data disks remain with the cloud provider.")
        }
        RetainedKind::Image => {
            if !view.has(Feature::VersionExpiry) {
                left.push(
                    "Any gallery copies remain: Oast deletes them only at cluster version 4 or \
                     later.",
                );
            }
            left.push(
                "Its files remain in the store until they are garbage-collected; see `oast \
                 operator store collect`.",
            );
        }
    }
    left.into_iter().map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use oast_ledger::state::{Command, CommandRequest, FleetRestore, RolloutPhase};
    use oast_model::ids::{RolloutId, Seq};
    use oast_model::resource;
    use oast_model::time::Timestamp;
    use serde_json::{from_value, json};

    use super::*;
    use crate::api::tests::{FLEET, TEAM};

    fn fleet() -> FleetRecord {
        let mut ledger = Ledger::new();
        let init = Command::InitFarm {
            name: "test".into(),
            admin: "a".into(),
            worker: "w".into(),
        };
        let declared = [TEAM, FLEET].map(|text| resource::parse_resources("farm.yaml", text).value);
        let declared = declared.into_iter().flatten().flatten();
        let applies = declared.map(|resource| Command::ApplyResource {
            resource: Box::new(resource),
            expected: None,
        });
        for command in std::iter::once(init).chain(applies) {
            let request = CommandRequest {
                principal: Principal::farm(),
                request_id: None,
                command,
            };
            ledger.apply(Timestamp::from_millis(1), request);
        }
        let (_, fleet) = ledger.fleets().iter().next().expect("applied");
        fleet.clone()
    }

    #[test]
    fn a_deleted_fleet_names_the_sets_disks_and_versions_that_stay() {
        let mut fleet = fleet();
        assert!(of_fleet(&fleet, true).is_empty(), "it never had instances");
        fleet.last = Some((RolloutId(Seq::from_u64(1)), RolloutPhase::Succeeded));
        fleet.good = Some("web:4".parse().expect("a version"));
        let says = |fleet: &FleetRecord, deletes_sets: bool, part: &str| {
            of_fleet(fleet, deletes_sets).concat().contains(part)
        };
        assert!(says(&fleet, true, "image web remain"));
        assert!(!says(&fleet, true, "scale sets") && says(&fleet, false, "scale sets remain"));

        let azure = json!({"size": "Standard_D2s_v5", "subnet": "/subnets/a"});
        let azure = fleet
            .spec
            .azure
            .insert(from_value(azure).expect("settings"));
        azure.options.data_disks.push(DataDiskOptions {
            lun: 0,
            disk_size_gb: 8,
            delete_option: "Detach".to_owned(),
            storage_account_type: None,
            caching: None,
        });
        assert!(says(&fleet, true, "data disks"));
        fleet.spec.azure.as_mut().expect("set above").adopt = true;
        assert!(says(&fleet, true, "oast image promote web:4"));

        let since = Seq::from_u64(2);
        fleet.restore = Some(FleetRestore::Kept { since });
        assert!(!says(&fleet, true, "web:4"), "it is only in the backup");
        assert!(says(&fleet, true, "oast image promote VERSION"));
    }
}
