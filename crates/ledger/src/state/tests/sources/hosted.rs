//! Hosted repositories and cleanup records in the ledger.

use oast_model::resource::ResourceKind;

use crate::retention::oldest_store_user;
use crate::state::sources::hosted::refs::{HOSTED_REFS_MAX, PUSH_REFS_MAX};
use crate::state::sources::hosted::{HOSTED_PACKS_MAX, LFS_OBJECTS_MAX};
use crate::state::tests::runs::revoked::admin;
use crate::state::tests::teams::boundary::{apply, of};
use crate::state::tests::*;

const URL: &str = "https://acme.blob.example/oast";
const MAIN: &str = "refs/heads/main";

type Answer = Result<CommandReply, CommandRejection>;

fn identity() -> StoreIdentity {
    StoreIdentity {
        artifacts: "1f".to_owned(),
        git: String::new(),
    }
}

fn place(world: &mut World, change: PlacementChange) {
    let command = Command::PlaceStore(change);
    let placed = world.ask(admin(TeamRole::Admin, None), None, command);
    placed.expect("an administrator may");
}

/// The packs and LFS objects of `site`.
fn stored_blobs(world: &World) -> Vec<Digest> {
    let record = world.ledger.hosted_records().get("site").expect("written");
    let packs = record.packs.iter().map(|pack| pack.blob);
    let lfs = world.ledger.lfs_objects_of("site");
    packs.chain(lfs.map(|(_, object)| object.blob)).collect()
}

fn declare(world: &mut World) {
    let web = world.ledger.repositories().get("web").expect("there");
    let mut spec = web.spec.clone();
    (spec.name, spec.url) = (name("site"), "farm:site".to_owned());
    apply(world, Principal::farm(), Resource::Repository(spec)).expect("applied");
}

fn use_account(world: &mut World) {
    let (url, identity) = (URL.to_owned(), identity());
    place(world, PlacementChange::RecordAccount { url, identity });
}

fn on_folder() -> World {
    let mut world = World::of_version(4);
    let identity = identity();
    world.farm(Command::RecordStore { identity });
    declare(&mut world);
    world
}

fn on_account() -> World {
    let mut world = on_folder();
    use_account(&mut world);
    world
}

fn command(is_import: bool, action: HostedAction) -> Command {
    Command::ChangeHosted(Box::new(HostedChange {
        repository: "site".to_owned(),
        is_import,
        action,
    }))
}

fn act(world: &mut World, action: HostedAction) -> Answer {
    world.ask(Principal::farm(), None, command(false, action))
}

fn opening(write: u64) -> HostedAction {
    let team = name("payments");
    HostedAction::Begin { write, team }
}

fn blob(text: &str) -> HostedBlob {
    HostedBlob {
        blob: Digest::of(text.as_bytes()),
        bytes: text.len() as u64,
    }
}

/// Each update is a name, and the repeated digit of its old and new ids. `-` is no ref.
fn pushing(write: u64, pack: Option<&str>, updates: &[(&str, char, char)]) -> HostedAction {
    let id = |digit: char| (digit != '-').then(|| digit.to_string().repeat(40));
    let target = |object: String| HostedRef {
        object,
        peeled: None,
        pusher: Some("ann".to_owned()),
    };
    let updates = updates.iter().map(|(name, old, new)| {
        let (old, new) = (id(*old), id(*new).map(target));
        ((*name).to_owned(), HostedRefUpdate { old, new })
    });
    HostedAction::Push {
        write,
        pack: pack.map(blob),
        updates: updates.collect(),
    }
}

fn push(world: &mut World, pack: Option<&str>, updates: &[(&str, char, char)]) -> Answer {
    act(world, opening(1)).expect("opened");
    act(world, pushing(1, pack, updates))
}

fn add_lfs(world: &mut World, oids: impl Iterator<Item = usize>) -> Answer {
    act(world, opening(1)).expect("opened");
    let objects = oids.map(|oid| (format!("{oid:064x}"), blob("large")));
    let objects = objects.collect();
    act(world, HostedAction::AddLfsObjects { write: 1, objects })
}

fn refs(world: &World) -> Vec<String> {
    let refs = world.ledger.hosted_refs("site", "");
    refs.map(|(name, target)| format!("{name}={}", &target.object[..1]))
        .collect()
}

fn refusal(answer: Answer) -> String {
    answer.expect_err("refused").to_string()
}

fn cleanup(name: &str, text: Option<&str>, is_import: bool) -> Command {
    Command::WriteCleanup(CleanupWrite {
        name: name.to_owned(),
        text: text.map(str::to_owned),
        is_import,
    })
}

/// Part of the recorded log.
pub(crate) fn record(world: &mut World) {
    if world.ledger.store_account().is_none() {
        use_account(world);
    }
    declare(world);
    push(world, Some("one"), &[(MAIN, '-', 'a')]).expect("pushed");
    push(world, Some("two"), &[(MAIN, 'a', 'b')]).expect("pushed");
    push(world, Some("late"), &[(MAIN, 'a', 'c')]).expect_err("it has moved");
    let compact = HostedAction::Compact {
        write: 1,
        replaced: vec![blob("one").blob, blob("two").blob],
        pack: blob("both"),
    };
    act(world, compact).expect("merged");
    add_lfs(world, 0..1).expect("added");
    let branch = "trunk".to_owned();
    act(world, HostedAction::SetHead { branch }).expect("set");
    world.farm(cleanup("bake-1", Some("{}"), false));
}

#[test]
fn of_two_pushes_from_one_commit_the_second_changes_nothing() {
    let mut world = on_account();
    push(&mut world, Some("one"), &[(MAIN, '-', 'a')]).expect("pushed");
    push(&mut world, Some("two"), &[(MAIN, 'a', 'b')]).expect("pushed");
    let (a, b) = ("a".repeat(40), "b".repeat(40));
    for (update, why) in [
        ((MAIN, 'a', 'c'), format!("is at {b} but expected {a}")),
        ((MAIN, 'a', '-'), format!("is at {b} but expected {a}")),
        ((MAIN, '-', 'c'), "reference already exists".to_owned()),
        (("refs/heads/x", 'a', 'c'), "unable to resolve".to_owned()),
    ] {
        let both = [("refs/heads/a", '-', 'c'), update];
        let said = refusal(push(&mut world, Some("late"), &both));
        let expected = format!("cannot lock ref '{}': {why}", update.0);
        assert!(said.starts_with(&expected), "{said}");
    }
    assert_eq!(refs(&world), ["refs/heads/main=b"]);
    let packs = vec![blob("one").blob, blob("two").blob];
    assert_eq!(stored_blobs(&world), packs);
}

#[test]
fn no_ref_is_the_directory_of_another() {
    let mut world = on_account();
    let (top, below) = ("refs/heads/a", "refs/heads/a/b/c");
    refusal(push(
        &mut world,
        None,
        &[(top, '-', 'a'), (below, '-', 'a')],
    ));
    let similar = ("refs/heads/a-b", '-', 'a');
    push(&mut world, None, &[(top, '-', 'a'), similar]).expect("pushed");
    let said = refusal(push(&mut world, None, &[(below, '-', 'a')]));
    assert!(said.ends_with("'refs/heads/a' exists; cannot create 'refs/heads/a/b/c'"));
    push(&mut world, None, &[(top, 'a', '-'), (below, '-', 'b')]).expect("replaced");
    refusal(push(&mut world, None, &[(top, '-', 'a')]));
    assert_eq!(refs(&world), ["refs/heads/a-b=a", "refs/heads/a/b/c=b"]);
}

#[test]
fn names_ids_and_numbers_are_bounded() {
    let mut world = on_account();
    let long = format!("refs/{}", "x".repeat(1_020));
    for (name, id) in [("HEAD", 'a'), ("refs/a\nb", 'a'), (&long, 'a'), (MAIN, 'x')] {
        refusal(push(&mut world, None, &[(name, '-', id)]));
    }
    let names: Vec<String> = (0..=HOSTED_REFS_MAX).map(|n| format!("refs/{n}")).collect();
    let updates: Vec<_> = names.iter().map(|it| (it.as_str(), '-', 'a')).collect();
    let said = refusal(push(&mut world, None, &updates[..=PUSH_REFS_MAX]));
    assert!(said.contains("several pushes"), "{said}");
    for part in updates[1..].chunks(PUSH_REFS_MAX) {
        push(&mut world, None, part).expect("pushed");
    }
    assert!(refusal(push(&mut world, None, &updates[..1])).contains("delete some"));
    push(&mut world, None, &[updates[0], ("refs/1", 'a', '-')]).expect("as many as before");

    for number in 0..HOSTED_PACKS_MAX {
        push(&mut world, Some(&number.to_string()), &[]).expect("pushed");
    }
    push(&mut world, Some("0"), &[]).expect("a known pack");
    assert!(refusal(push(&mut world, Some("more"), &[])).contains("not merged"));
    refusal(add_lfs(&mut world, 0..=LFS_BATCH_MAX));
    let opened = (0..).take_while(|write| act(&mut world, opening(*write)).is_ok());
    assert_eq!(opened.count(), 256);
}

#[test]
fn the_limit_on_lfs_objects_is_known_before_an_upload_or_import() {
    let mut world = on_account();
    add_lfs(&mut world, 0..2).expect("added");
    let check = |count: usize| world.ledger.check_new_lfs_objects("site", count);
    check(LFS_OBJECTS_MAX - 2).expect("they fit");
    let said = check(LFS_OBJECTS_MAX - 1).expect_err("one too many");
    assert!(said.to_string().contains("100000 LFS objects, not 100001"));
    let check = |count: usize| check_hosted_limits(&[].into(), count);
    check(LFS_OBJECTS_MAX).expect("they fit");
    check(LFS_OBJECTS_MAX + 1).expect_err("one too many");
}

#[test]
fn compaction_keeps_a_pack_that_arrived_meanwhile_and_happens_once() {
    let mut world = on_account();
    for pack in ["one", "two", "three"] {
        push(&mut world, Some(pack), &[]).expect("pushed");
    }
    for (write, is_first) in [(7, true), (8, false)] {
        act(&mut world, opening(write)).expect("opened");
        let compact = HostedAction::Compact {
            write,
            replaced: vec![blob("one").blob, blob("two").blob],
            pack: blob(&write.to_string()),
        };
        assert_eq!(act(&mut world, compact).is_ok(), is_first);
    }
    let record = world.ledger.hosted_records().get("site").expect("there");
    assert_eq!(record.packs, [blob("three"), blob("7")]);
}

#[test]
fn an_open_write_holds_back_purges_and_a_repeated_push_counts_once() {
    let mut world = on_account();
    assert_eq!(act(&mut world, opening(1)), Ok(CommandReply::Done));
    let began = world.now;
    assert_eq!(act(&mut world, opening(1)), Ok(CommandReply::Unchanged));
    assert_eq!(oldest_store_user(&world.ledger), Some(began));
    let push = command(false, pushing(1, Some("one"), &[(MAIN, '-', 'a')]));
    for _ in 0..2 {
        let answer = world.ask(Principal::farm(), Some("id"), push.clone());
        assert_eq!(answer, Ok(CommandReply::Done));
    }
    assert_eq!(oldest_store_user(&world.ledger), None);
    act(&mut world, opening(2)).expect("opened");
    act(&mut world, HostedAction::End { write: 2 }).expect("ended");
    refusal(act(&mut world, pushing(2, None, &[(MAIN, 'a', 'b')])));
}

#[test]
fn data_outlives_its_repository_until_the_release_which_no_push_survives() {
    let mut world = on_account();
    push(&mut world, Some("one"), &[(MAIN, '-', 'a')]).expect("pushed");
    add_lfs(&mut world, 0..1).expect("added");
    act(&mut world, opening(5)).expect("opened");
    world.farm(Command::DeleteResource {
        kind: ResourceKind::Repository,
        name: "site".into(),
    });
    let blobs = vec![blob("one").blob, blob("large").blob];
    assert_eq!(stored_blobs(&world), blobs);
    assert!(world.ledger.hosted_owners().contains_key("site"));

    let (kind, name) = (RetainedKind::Repository, "site".to_owned());
    let release = Command::ReleaseName {
        kind,
        name,
        keep_copies: false,
    };
    let released = world.ask(admin(TeamRole::Admin, None), None, release);
    released.expect("released");
    assert!(world.ledger.hosted_records().is_empty() && world.ledger.lfs_objects.is_empty());
    refusal(act(&mut world, opening(6)));
    declare(&mut world);
    act(&mut world, opening(6)).expect("opened");
    refusal(act(&mut world, pushing(5, None, &[(MAIN, '-', 'a')])));
    assert!(refs(&world).is_empty());
}

#[test]
fn imports_count_only_during_a_migration_and_pushes_only_after_it() {
    let accepted = |world: &mut World| {
        let commands = [
            command(false, opening(1)),
            cleanup("a", Some("{}"), false),
            command(true, opening(1)),
            cleanup("a", Some("{}"), true),
            command(false, HostedAction::Discard),
        ];
        let answers = commands.map(|command| world.ask(Principal::farm(), None, command));
        String::from_iter(answers.map(|answer| if answer.is_ok() { 'y' } else { '-' }))
    };
    let mut world = on_folder();
    assert_eq!(accepted(&mut world), "----y");
    let url = URL.to_owned();
    place(&mut world, PlacementChange::Begin { url });
    assert_eq!(accepted(&mut world), "--yy-");
    place(&mut world, PlacementChange::Cancel);
    assert_eq!(accepted(&mut world), "----y");
    assert!(world.ledger.hosted_records().is_empty());
    assert_eq!(world.ledger.cleanup_records().count(), 0);
    use_account(&mut world);
    assert_eq!(accepted(&mut world), "yy---");
    // A restore into a folder.
    world.ledger.relocate_store(None, identity());
    world.ledger.drain();
    assert_eq!(accepted(&mut world), "y----");
}

#[test]
fn only_members_change_repositories_and_cleanup_records() {
    let mut world = on_account();
    for command in [command(false, opening(1)), cleanup("a", Some("{}"), false)] {
        assert_eq!(command.since(), 4);
        let admin = admin(TeamRole::Admin, None);
        for who in [admin, of("payments"), Principal::worker("w1")] {
            let answer = world.ask(who, None, command.clone());
            assert!(matches!(answer, Err(CommandRejection::Denied(_))));
        }
    }
}

#[test]
fn a_cleanup_record_is_written_replaced_and_removed() {
    let mut world = on_account();
    for text in [Some("{}"), Some("{ }"), None] {
        assert_eq!(world.farm(cleanup("a", text, false)), CommandReply::Done);
        let again = world.farm(cleanup("a", text, false));
        assert_eq!(again, CommandReply::Unchanged);
        assert_eq!(world.ledger.cleanup_record("a"), text);
    }
    let large = "x".repeat(65 << 10);
    for (name, text) in [("../a", "{}"), ("", "{}"), ("a", &large)] {
        refusal(world.ask(Principal::farm(), None, cleanup(name, Some(text), false)));
    }
}
