//! A user's actions on the fleet `web-prod` of a current farm.

use oast_model::pipeline::{AppCommand, AppService, AppSpec};

use crate::state::tests::*;

pub(crate) type Answer = Result<CommandReply, CommandRejection>;

pub(crate) const APPROVAL: &str = "rollout: { gates: [{ approval: {} }] }";

/// Three instances that have run this many versions. The command `drop` is irreversible.
pub(crate) fn running(versions: u32) -> World {
    let mut world = World::new(3);
    world.farm(Command::RaiseVersion { to: VERSION });
    let command = |name: &str| {
        (
            name.to_owned(),
            AppCommand {
                irreversible: name == "drop",
                ..AppCommand::new(name)
            },
        )
    };
    world.commands.app = Some(Box::new(AppSpec {
        services: [("web".to_owned(), AppService::of_command("serve"))].into(),
        commands: ["migrate", "drop"].map(command).into(),
        ..AppSpec::default()
    }));
    for number in 1..=versions {
        deploy(&mut world, &format!("c{number}"));
    }
    world
}

pub(crate) fn deploy(world: &mut World, commit: &str) {
    world.push(commit);
    world.settle();
}

pub(crate) fn act(world: &mut World, user: &str, command: Command) -> Answer {
    world.ask(Principal::user(user, TeamRole::Admin, None), None, command)
}

pub(crate) fn edit(world: &mut World, change: impl FnOnce(&mut resource::FleetSpec)) {
    let mut spec = prod(world).spec.clone();
    change(&mut spec);
    let (resource, expected) = (Box::new(Resource::Fleet(spec)), None);
    act(world, "ann", Command::ApplyResource { resource, expected }).expect("a valid fleet");
}

/// Replaces the fleet's `rollout`, `hooks` and `settings`.
pub(crate) fn declare(world: &mut World, keys: &str) {
    let text = format!("{{ apiVersion: oast/v1, kind: Fleet, name: web-prod, spec: {{ team: payments, provider: local,
          sets: [{{ name: a, count: 3 }}], serve: {{ port: 80 }},
          channel: {{ image: web, channel: candidate }}, {keys} }} }}");
    let parsed = resource::parse_resources("farm.yaml", &text).into_result();
    let Resource::Fleet(new) = parsed.expect("valid keys").remove(0) else {
        panic!("not a fleet")
    };
    edit(world, |spec| {
        (spec.rollout, spec.hooks, spec.settings) = (new.rollout, new.hooks, new.settings)
    });
}

pub(crate) fn prod(world: &World) -> &FleetRecord {
    world.ledger.fleets().get("web-prod").expect("declared")
}

pub(crate) fn open(world: &World) -> &Rollout {
    let id = prod(world).active.expect("an open rollout");
    world.ledger.rollouts().get(&id).expect("its record")
}

pub(crate) fn move_to(world: &mut World, number: u32, rollback: bool) {
    let command = Command::BeginRollout {
        fleet: name("web-prod"),
        version: Some(world.version(number)),
        by_hand: ByHand {
            rollback,
            again: rollback,
            ..ByHand::default()
        },
    };
    act(world, "ann", command).expect("accepted");
}

pub(crate) fn steer(world: &mut World, user: &str, what: RolloutControl) -> Answer {
    let (rollout, reason) = (open(world).id, String::new());
    act(
        world,
        user,
        Command::SteerRollout {
            rollout,
            what,
            reason,
        },
    )
}

pub(crate) fn freeze(world: &mut World, frozen: bool) {
    let reason = frozen.then(|| "a sale".to_owned());
    world.farm(Command::Freeze {
        fleet: None,
        reason,
    });
}

/// The version of each instance that gets requests, in ascending order.
pub(crate) fn serving(world: &World) -> Vec<u32> {
    let all = world.seen.instances.iter().filter(|view| view.available());
    let mut numbers: Vec<u32> = all
        .flat_map(|view| &view.version)
        .map(|version| version.number)
        .collect();
    numbers.sort_unstable();
    numbers
}
