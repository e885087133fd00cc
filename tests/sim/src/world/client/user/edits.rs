//! The user's changes to a fleet's file, one key at a time.

use oast_ledger::state::Command;
use oast_model::resource::{
    FleetHook, FleetSpec, HookCondition, LocalInstances, MetricsEndpoint, Resource, ServeSpec,
    SettingValue,
};
use oast_model::units::TimeSpan;

use crate::cloud::{FATAL, NEW_PATH};
use crate::recipe::name;
use crate::rng::Rng;
use crate::world::client::promotion::policy;

type Edit = fn(&mut Rng, &mut FleetSpec);

pub(super) const EDITS: [(&str, Edit); 15] = [
    ("settings", |rng, spec| {
        let level = *rng.pick(&["info", "debug", "trace", FATAL]);
        spec.settings
            .env
            .insert("LEVEL".to_owned(), SettingValue::Text(level.to_owned()));
    }),
    ("services", |rng, spec| {
        spec.services = Vec::from_iter(rng.chance(500).then(|| "web".to_owned()))
    }),
    ("serve", |rng, spec| {
        spec.serve = Some(ServeSpec {
            port: *rng.pick(&[80, 81]),
        })
    }),
    ("health", |rng, spec| {
        let http = spec.health.http.as_mut().expect("no edit removes it");
        http.path = (*rng.pick(&["/", NEW_PATH, "/both"])).to_owned();
    }),
    ("metrics", |rng, spec| {
        let endpoint = MetricsEndpoint {
            port: 80,
            path: "/metrics".to_owned(),
            host: None,
            requests: None,
            errors: None,
        };
        spec.metrics = rng.chance(500).then(|| Box::new(endpoint));
    }),
    ("local", |rng, spec| {
        let connect = [("5432".to_owned(), format!("db-{}:5432", rng.below(2)))].into();
        spec.local = Some(Box::new(LocalInstances {
            connect,
            memory: None,
        }));
    }),
    ("sets", |rng, spec| {
        spec.sets[0].count = rng.range(1, 3) as u32
    }),
    ("sets", |rng, spec| {
        spec.sets[0].name = name(rng.pick::<&str>(&["a", "c"]))
    }),
    ("listen", |rng, spec| {
        spec.listen = Some(([127, 0, 0, 1], rng.range(9_000, 9_999) as u16).into())
    }),
    ("domains", |rng, spec| {
        spec.domains = Vec::from_iter(rng.chance(700).then(|| "shop.example".to_owned()))
    }),
    ("channel", |rng, spec| {
        spec.channel.channel = name(rng.pick::<&str>(&["candidate", "stable"]))
    }),
    ("drain", |rng, spec| {
        spec.drain.timeout = TimeSpan::from_millis(rng.range(0, 2_000))
    }),
    ("rollout", |rng, spec| {
        let is_second = spec.name.as_str() == "prod";
        spec.rollout = is_second.then(|| Box::new(policy(rng, name("web"), &[])));
    }),
    ("hooks", |rng, spec| {
        let has_commands = !spec.hooks.after.is_empty();
        let hook = FleetHook {
            command: "migrate".to_owned(),
            when: HookCondition::Version,
        };
        spec.hooks.before = Vec::from_iter((has_commands && rng.chance(600)).then_some(hook));
    }),
    ("jobs", |_, spec| spec.jobs.clear()),
];

pub(super) fn edit(rng: &mut Rng, spec: &FleetSpec) -> Command {
    let (mut spec, (key, change)) = (spec.clone(), *rng.pick(&EDITS));
    change(rng, &mut spec);
    let (resource, expected) = (Box::new(Resource::Fleet(spec)), None);
    match key != "rollout" && rng.chance(200) {
        true => Command::ApplyHeld { resource, expected },
        false => Command::ApplyResource { resource, expected },
    }
}
