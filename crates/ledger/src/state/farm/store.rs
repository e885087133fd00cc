//! The identity of the folders that the members share (docs/design/storage.md#identity).

use oast_model::digest::Digest;
use oast_model::feature::Feature;
use oast_model::principal::{AccessVerb, Principal, PrincipalKind};
use serde::{Deserialize, Serialize};

use crate::state::{ApplyContext, CommandRejection, CommandReply, Ledger};

/// Number of versions or layers by which a store without a recorded identity is recognized.
const SAMPLE: usize = 16;
/// Length of the farm's id, which is part of the names of its bake VMs.
const FARM_ID_LETTERS: usize = 10;

/// The random ids that the farm's shared folders carry in a file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreIdentity {
    /// The id of the artifact store.
    pub artifacts: String,
    /// The id of the folder of hosted repositories.
    pub git: String,
}

pub(crate) fn record_identity(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    who: &Principal,
    identity: StoreIdentity,
) -> Result<CommandReply, CommandRejection> {
    let is_leader = who.kind == PrincipalKind::Farm;
    if !is_leader {
        ledger.check_access(who, AccessVerb::Manage, None)?;
    }
    match &ledger.farm().store {
        Some(recorded) if *recorded == identity => return Ok(CommandReply::Unchanged),
        _ if ledger.is_store_migrating() => return Err(super::placement::migration_open_error()),
        Some(recorded) if is_leader => {
            return Err(CommandRejection::WrongState(format!(
                "the farm's store is {}, and only an administrator can accept another",
                recorded.artifacts
            )));
        }
        _ => {}
    }
    if ledger.has(Feature::FarmIdentity) && ledger.farm().id.is_none() {
        // A farm that is installed again may get the folders of the previous one.
        let seed = format!("{} {}", identity.artifacts, cx.now.as_millis());
        let mut id = Digest::of(seed.as_bytes()).to_string();
        id.truncate(FARM_ID_LETTERS);
        ledger.farm_mut().id = Some(id);
    }
    ledger.farm_mut().store = Some(identity);
    Ok(CommandReply::Done)
}

impl Ledger {
    /// Blobs of which the farm's real store has at least one: those of the newest versions, or
    /// else of the newest cached layers. Empty if the farm has baked nothing.
    pub fn store_landmarks(&self) -> Vec<Digest> {
        let versions = self.versions().iter().map(|(_, version)| {
            let image = &version.image;
            // Different farms can have the same package list, but not the same provenance.
            let blob = image.provenance.unwrap_or(image.packages);
            (version.published_at, blob)
        });
        let mut blobs: Vec<_> = versions.collect();
        if blobs.is_empty() {
            let layers = self.layers().iter();
            blobs.extend(layers.map(|(_, layer)| (layer.made_at, layer.manifest)));
        }
        blobs.sort_unstable();
        let newest = blobs.into_iter().rev().take(SAMPLE);
        newest.map(|(_, blob)| blob).collect()
    }

    /// The hosted repositories that have a branch.
    pub fn hosted_with_branches(&self) -> Vec<String> {
        let names = self.refs().keys().map(|(repository, _)| repository);
        let records = names.filter_map(|name| self.repositories().get(name));
        let hosted = records.filter_map(|record| record.spec.hosted());
        let mut hosted: Vec<&str> = hosted.collect();
        hosted.dedup();
        hosted.into_iter().map(str::to_owned).collect()
    }
}

#[cfg(test)]
mod tests {
    use oast_model::principal::TeamRole;
    use oast_model::time::Timestamp;

    use super::*;
    use crate::state::{Command, CommandRequest};

    fn record_command(id: &str) -> Command {
        let identity = StoreIdentity {
            artifacts: id.to_owned(),
            git: id.to_owned(),
        };
        Command::RecordStore { identity }
    }

    #[test]
    fn the_leader_records_the_store_once_and_only_a_farm_administrator_replaces_it() {
        let mut ledger = Ledger::new();
        let mut ask = |principal: Principal, command: Command| {
            let request = CommandRequest {
                principal,
                request_id: None,
                command,
            };
            ledger.apply(Timestamp::from_millis(1), request).result
        };
        let init = Command::InitFarm {
            name: "test".to_owned(),
            admin: "a".to_owned(),
            worker: "w".to_owned(),
        };
        ask(Principal::farm(), init).unwrap();
        ask(Principal::farm(), Command::RaiseVersion { to: 4 }).unwrap();
        assert_eq!(record_command("a").since(), 4);
        for reply in [CommandReply::Done, CommandReply::Unchanged] {
            assert_eq!(ask(Principal::farm(), record_command("a")), Ok(reply));
        }
        let refused = ask(Principal::farm(), record_command("b"));
        assert!(matches!(refused, Err(CommandRejection::WrongState(_))));
        for (role, team) in [
            (TeamRole::Viewer, None),
            (TeamRole::Operator, None),
            (TeamRole::Admin, Some("shop".parse().unwrap())),
        ] {
            let refused = ask(Principal::user("ann", role, team), record_command("b"));
            assert!(matches!(refused, Err(CommandRejection::Denied(_))));
        }
        let admin = Principal::user("ann", TeamRole::Admin, None);
        assert_eq!(ask(admin, record_command("b")), Ok(CommandReply::Done));
        assert_eq!(ledger.farm().store.as_ref().unwrap().artifacts, "b");
    }
}
