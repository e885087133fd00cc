//! Images that are made from others follow them.

use crate::state::tests::*;

fn point(world: &mut World, number: u32) {
    let command = Command::MoveChannel {
        image: name("web"),
        channel: name("stable"),
        number: Some(number),
        pinned: false,
    };
    world.farm(command);
}

fn fire(world: &mut World) -> CommandReply {
    let due = world.now;
    world.farm(Command::FireCron {
        pipeline: name("web"),
        team: name("payments"),
        due,
    })
}

#[test]
fn another_version_of_the_base_starts_one_run() {
    let mut world = World::new(1);
    world.farm(Command::RaiseVersion { to: 2 });
    world.push("c1");
    world.settle();
    point(&mut world, 1);
    world.from = BaseImage::Image {
        image: name("web"),
        channel: name("stable"),
    };
    world.triggers = vec![PipelineTrigger::Base];
    world.push("c2");
    world.settle();

    let moved = |world: &World| {
        let mut known = world.ledger.crons().iter();
        let (_, state) = known.next().expect("it is remembered what starts it");
        world.ledger.changed_input(state)
    };
    assert_eq!(moved(&world), None);
    point(&mut world, 2);
    assert_eq!(moved(&world), Some(world.version(2)));
    let CommandReply::Run(run) = fire(&mut world) else {
        panic!("no run")
    };
    let cause = &world.ledger.runs().get(&run).expect("it is open").cause;
    assert_eq!(cause, "web@stable is web:2 now");
    assert_eq!(moved(&world), None);
    world.settle();
    assert_eq!(
        moved(&world),
        None,
        "its own version went to another channel"
    );
}
