//! A new fleet key or changing RPC must join the user's repertoire, or be excused here.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use oast_model::resource::FLEET_KEYS;

use super::ACTIONS;
use super::edits::EDITS;

/// Names, and why the user leaves them alone.
const EXCUSED_KEYS: [(&str, &str); 4] = [
    (
        "name team",
        "they identify the fleet; other seeds rename and move",
    ),
    (
        "provider azure",
        "the simulated cloud is one, and has no machine sizes",
    ),
    (
        "scale workers",
        "they only change counts, as the user does; other seeds scale",
    ),
    ("drift", "with `report`, a fleet need not converge"),
];

const EXCUSED_RPCS: [(&str, &str); 5] = [
    (
        "Reconcile",
        "the operator sends it in the seeds that restore",
    ),
    (
        "SubmitRuns BatchSubmitRuns UploadTree PermitRun",
        "they only lead to SubmitRun",
    ),
    (
        "RevokeLayer RescanVersion DeleteVersion DeleteChannel ShareImage DeleteSecret",
        "they move no fleet, or do so as RevokeVersion does",
    ),
    (
        "DeleteResource PruneResource RenameTeam MoveResource",
        "other seeds send them, under faults",
    ),
    (
        "ExecCommand OpenShell SignChecksum ChangeTeamMember TestNotifications ConnectRepository",
        "they change no release",
    ),
];

/// They administer the farm and its users, and no fleet.
const EXCUSED_SERVICES: [&str; 3] = ["Operator", "SignIn", "WorkerTokens"];
const READING_VERBS: &str = "Get List Watch Tail Read Find Search Compare Export Plan Try";

#[test]
fn the_user_edits_every_fleet_key() {
    let excused = EXCUSED_KEYS.iter().flat_map(|(names, _)| names.split(' '));
    let covered: BTreeSet<&str> = excused.chain(EDITS.map(|(key, _)| key)).collect();
    assert_eq!(covered, FLEET_KEYS.iter().map(|(key, _)| *key).collect());
}

#[test]
fn the_user_calls_every_changing_rpc() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../proto/proto/oast/v1");
    let files = fs::read_dir(folder)
        .unwrap()
        .map(|file| fs::read_to_string(file.unwrap().path()).unwrap());
    let text: String = files.collect();
    let services = text.split("\nservice ").filter(|service| {
        !EXCUSED_SERVICES
            .iter()
            .any(|name| service.starts_with(name))
    });
    let rpcs = services
        .flat_map(str::lines)
        .filter_map(|line| line.strip_prefix("  rpc ")?.split('(').next());
    let changing: BTreeSet<&str> = rpcs
        .filter(|rpc| !READING_VERBS.split(' ').any(|verb| rpc.starts_with(verb)))
        .collect();
    let lists = EXCUSED_RPCS
        .map(|(names, _)| names)
        .into_iter()
        .chain(ACTIONS.map(|(names, ..)| names));
    let covered = lists
        .filter(|names| *names != "git push")
        .flat_map(|names| names.split(' '));
    assert_eq!(changing, covered.collect());
}
