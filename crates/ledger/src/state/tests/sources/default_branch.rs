//! Schedules belong to the default branch, and stale branches start no runs.

use super::triggers::{FILE, baked, due, read, unwanted};
use crate::state::tests::*;

/// A remote whose `HEAD` names `default`.
fn remote(default: &str, heads: &[(&str, &str)]) -> BranchScan {
    let heads = heads
        .iter()
        .map(|(a, b)| ((*a).to_owned(), (*b).to_owned()));
    BranchScan {
        refs: heads.collect(),
        default: Some(default.to_owned()),
        ..BranchScan::default()
    }
}

/// Reports a scan as a member does, and returns the runs that started.
fn scan(world: &mut World, scan: &BranchScan) -> Vec<RunId> {
    let (since, web) = (world.ledger.seq(), name("web"));
    while let Some(report) = world.ledger.next_scan_report(&web, scan, since) {
        let reply = world.farm(Command::ObserveRefs {
            repository: web.clone(),
            refs: report.refs,
            looked: report.looked,
            trace: None,
        });
        assert_ne!(reply, CommandReply::Unchanged);
    }
    runs_since(world, since)
}

fn runs_since(world: &World, since: Seq) -> Vec<RunId> {
    let runs = world.ledger.runs().keys().copied();
    runs.filter(|run| run.0 > since).collect()
}

/// Reads the file that all these runs find.
fn read_all(world: &mut World, runs: Vec<RunId>, file: &str) {
    for run in runs {
        let open = world.ledger.runs().get(&run).expect("open");
        let outcome = match open.is_trigger_read() {
            true => baked(file),
            false => unwanted(file),
        };
        read(world, run, outcome);
        assert!(!world.ledger.runs().contains(&run), "it bakes nothing");
    }
}

fn sync(world: &mut World, remote: &BranchScan, file: &str) {
    let runs = scan(world, remote);
    read_all(world, runs, file);
}

fn started(world: &mut World, remote: &BranchScan) -> Vec<String> {
    let runs = scan(world, remote);
    let cause = |run| world.ledger.runs().get(run).expect("open").cause.clone();
    runs.iter().map(cause).collect()
}

fn apply(world: &mut World, change: impl Fn(&mut resource::RepositorySpec)) -> Vec<RunId> {
    let since = world.ledger.seq();
    let declared = world.ledger.repositories().get("web").expect("there");
    let mut spec = declared.spec.clone();
    change(&mut spec);
    world.farm(Command::ApplyResource {
        resource: Box::new(Resource::Repository(spec)),
        expected: None,
    });
    runs_since(world, since)
}

/// A farm whose Repository was applied at cluster version 4 and not scanned yet.
fn registered() -> World {
    let mut world = World::of_version(4);
    apply(&mut world, |spec| {
        spec.url = "https://git.example/web".into()
    });
    world
}

fn warnings(world: &World) -> String {
    world.ledger.trigger_warnings(&name("web")).join("\n")
}

fn for_branch(branch: &str) -> String {
    let git = format!("triggers: [{{ git: {{ branches: [{branch}] }} }}, ");
    FILE.replace("triggers: [", &git)
}

#[test]
fn no_other_branch_takes_over_or_ends_the_schedule() {
    for other in ["try", "main", "master"] {
        for file in [
            FILE.to_owned(),
            for_branch(other),
            FILE.replace("nightly", "own"),
        ] {
            let mut world = registered();
            sync(&mut world, &remote("trunk", &[("trunk", "t1")]), FILE);
            let both = remote("trunk", &[("trunk", "t1"), (other, "o1")]);
            sync(&mut world, &both, &file);
            assert_eq!(world.ledger.crons().len(), 1);
            assert_eq!(due(&mut world).as_deref(), Some("t1"), "{other}: {file}");
            assert!(scan(&mut world, &remote("trunk", &[("trunk", "t1")])).is_empty());
            assert_eq!(due(&mut world).as_deref(), Some("t1"), "{other}: {file}");
            assert_eq!(warnings(&world), "");
        }
    }
}

#[test]
fn the_schedule_follows_the_default_branch_without_a_push() {
    let mut world = registered();
    let heads = [("main", "m1"), ("next", "n1"), ("prod", "p1")];
    sync(&mut world, &remote("main", &heads), FILE);
    assert_eq!(due(&mut world).as_deref(), Some("m1"));
    sync(&mut world, &remote("next", &heads), FILE);
    assert_eq!(due(&mut world).as_deref(), Some("n1"));
    let runs = apply(&mut world, |spec| spec.default_branch = Some("prod".into()));
    assert_eq!(due(&mut world), None, "the former default has lost it");
    read_all(&mut world, runs, FILE);
    assert_eq!(due(&mut world).as_deref(), Some("p1"));
    assert!(scan(&mut world, &remote("main", &heads)).is_empty());
    assert_eq!(due(&mut world).as_deref(), Some("p1"));
}

#[test]
fn a_schedule_that_does_not_run_is_a_warning_until_its_branch_is_gone() {
    let mut world = registered();
    let only = remote("main", &[("main", "m1")]);
    sync(&mut world, &only, &for_branch("prod"));
    let both = remote("main", &[("main", "m1"), ("prod", "p1")]);
    sync(&mut world, &both, &for_branch("prod"));
    assert_eq!(due(&mut world), None);
    let text = warnings(&world);
    assert!(
        text.contains("`prod`") && text.contains("defaultBranch"),
        "{text}"
    );
    sync(&mut world, &only, FILE);
    assert_eq!(warnings(&world), "");
}

#[test]
fn a_schedule_of_version_3_keeps_running_or_returns_to_the_default_branch() {
    let without = FILE.replace("cron: { cron: \"0 3 * * *\" }", "git: {}");
    for (owner, on_trunk, expected) in [
        ("try", FILE, "t1"),
        ("release", without.as_str(), "o1"),
        ("main", FILE, "o1"),
    ] {
        let mut world = World::of_version(3);
        sync(&mut world, &remote("trunk", &[("trunk", "t1")]), on_trunk);
        let both = remote("trunk", &[("trunk", "t1"), (owner, "o1")]);
        sync(&mut world, &both, FILE);
        world.farm(Command::RaiseVersion { to: 4 });
        assert_eq!(due(&mut world).as_deref(), Some("o1"), "{owner}");
        sync(&mut world, &both, on_trunk);
        assert_eq!(due(&mut world).as_deref(), Some(expected), "{owner}");
        assert_eq!(warnings(&world).contains(owner), expected == "o1");
        sync(&mut world, &remote("trunk", &[("trunk", "t1")]), on_trunk);
        let last = (on_trunk == FILE).then_some("t1");
        assert_eq!(due(&mut world).as_deref(), last, "{owner}");
    }
}

#[test]
fn an_upgrade_starts_no_run_for_a_schedule_on_the_default_branch() {
    let mut world = World::of_version(3);
    let heads = remote("main", &[("main", "m1"), ("old", "o1")]);
    sync(&mut world, &heads, FILE);
    world.farm(Command::RaiseVersion { to: 4 });
    assert!(scan(&mut world, &heads).is_empty());
    assert_eq!(due(&mut world).as_deref(), Some("m1"));
}

#[test]
fn registering_runs_only_the_default_branch_and_then_every_push() {
    let mut world = registered();
    let mut heads = remote("trunk", &[("trunk", "t1"), ("main", "m1")]);
    let old = (0..1_200).map(|number| (format!("old-{number:04}"), "o".to_owned()));
    heads.refs.extend(old);
    // `git push --all` into a new hosted repository is the same.
    heads.pushed = heads.refs.keys().cloned().collect();
    assert_eq!(started(&mut world, &heads), ["push to trunk"]);
    heads.refs.insert("old-1199".into(), "moved".into());
    heads.refs.insert("zebra".into(), "new".into());
    assert_eq!(
        started(&mut world, &heads),
        ["push to old-1199", "push to zebra"]
    );
    assert_eq!(world.ledger.scan_problem(&name("web"), &heads), None);
}

#[test]
fn watching_more_branches_runs_only_those_that_are_pushed() {
    let mut world = registered();
    apply(&mut world, |spec| spec.branches = vec!["main".into()]);
    let mut heads = remote("main", &[("main", "m1"), ("old", "o1")]);
    assert_eq!(started(&mut world, &heads), ["push to main"]);
    assert!(apply(&mut world, |spec| spec.branches.clear()).is_empty());
    heads.refs.insert("new".into(), "n1".into());
    heads.pushed.insert("new".into());
    assert_eq!(started(&mut world, &heads), ["push to new"]);
}

#[test]
fn a_branch_beyond_a_limit_is_named_and_stops_no_other() {
    let mut world = registered();
    let mut heads = remote("main", &[("main", "m1")]);
    scan(&mut world, &heads);
    heads.refs.insert("a/".repeat(200) + "b", "l1".into());
    heads
        .refs
        .insert("x".repeat(BRANCH_BYTES_MAX + 1), "l2".into());
    assert_eq!(scan(&mut world, &heads).len(), 1);
    let problem = world.ledger.scan_problem(&name("web"), &heads);
    assert!(problem.is_some_and(|text| text.contains("`xxx") && text.contains("rename")));

    let world = World::of_version(3);
    let mut heads = remote("main", &[("main", "m1")]);
    let old = (0..1_000).map(|number| (format!("a-{number:04}"), "o".to_owned()));
    heads.refs.extend(old);
    let (web, since) = (name("web"), world.ledger.seq());
    let report = world.ledger.next_scan_report(&web, &heads, since);
    assert!(report.is_some_and(|report| report.refs.contains_key("main")));
    let problem = world.ledger.scan_problem(&web, &heads);
    assert!(problem.is_some_and(|text| text.contains("`a-0999`")));
}

#[test]
fn only_the_source_task_of_a_current_worker_gets_an_lfs_login() {
    let text = "apiVersion: oast/v1\nkind: Repository\nname: web\nspec:\n  team: payments\n  url: git@git.example:web.git\n  hostKeys: [git.example ssh-ed25519 AAAAC3 comment]\n  lfs: [{ url: 'https://lfs.example/', credentials: { secret: large } }]\n";
    let parsed = resource::parse_resources("farm.yaml", text).value;
    let resource = parsed.expect("valid").remove(0);
    let mut world = World::of_version(4);
    world.farm(Command::ApplyResource {
        resource: Box::new(resource),
        expected: None,
    });
    let run = world.push("c1");
    let (_, task) = world.ledger.tasks().iter().next().expect("a source task");
    let features = world.ledger.required_features(task);
    assert!(features.contains(Feature::RemoteAccess));
    let token = world.lease(run);
    let assignment = world.ledger.assignment(token).expect("leased");
    let secret = (name("payments"), name("large"));
    assert!(world.ledger.secrets_for(&assignment).contains(&secret));
    assert!(world.ledger.repository_with(&secret.0, &secret.1).is_some());
    let WorkOrder::Source { access, .. } = assignment.work else {
        panic!("no source task")
    };
    assert_eq!(access.host_keys, ["ssh-ed25519 AAAAC3"]);
    assert_eq!(access.lfs[0].url, "https://lfs.example");

    for (right, wrong) in [
        ("lfs.example/", "lfs.example/repo"),
        ("https://lfs", "https://ann:hunter2@lfs"),
        ("ssh-ed25519 AAAAC3", "SHA256:abc"),
        ("  hostKeys", "  defaultBranch: 'release/*'\n  hostKeys"),
        (
            "  hostKeys",
            "  defaultBranch: a\n  branches: [b]\n  hostKeys",
        ),
    ] {
        let checked = resource::parse_resources("farm.yaml", &text.replace(right, wrong));
        assert!(checked.value.is_none(), "{wrong}");
        assert!(!format!("{:?}", checked.problems).contains("hunter2"));
    }
}
