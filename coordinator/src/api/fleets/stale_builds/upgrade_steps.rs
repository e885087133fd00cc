//! Selects those of the changelog's required actions for 0.3.0 that concern a deployed version.

use oast_disk::layer::LayerRecord;
use oast_model::pipeline::{AppSpec, RolloutGate};

use super::KeyParts;

/// A file that the layer of `app` has had since 0.3.0.
const NEWER_APP_PART: &str = "content./etc/systemd/journald.conf.d/zz-oast-guest.conf";

const HTACCESS: &str = "its nginx ignores .htaccess: if the project has such a file, delete \
    oast.yaml, run `oast init` again, and treat the protected files as disclosed";
const APP: &str = "in the next one, a `command` stops at its first failing line, and a stop signals \
    a process only after its parent has ended: add `|| true` where a failure is intended, and let \
    wrapper scripts pass SIGTERM on";
const DOCKERFILE: &str = "the next one follows BuildKit for `ARG` after `ENV`, `COPY` onto a link \
    and `--chmod`: check the Dockerfile if Docker has never built it";
const MACHINE: &str = "in the next one, a Packer template's base gets the vendor's usual packages, \
    including cron and an SSH server: remove those that you do not want in a step, and start a \
    shutdown hook that removes itself in the last machine step";
const JAVA: &str = "steps now get no MAVEN_OPTS or GRADLE_OPTS: behind a company proxy that does not \
    tunnel your repository's port, pass `-Dhttp.proxyHost=127.0.0.1 -Dhttp.proxyPort=3128`";
const SYSLOG: &str = "if it has a syslog daemon, that gets secrets unmasked: run the pipeline again, \
    and rewrite any rule that uses the journal's fields";
const UNIT_MEMORY: &str = "on a local cloud with cgroup v2, its units' `MemoryMax` now applies without \
    `local.memory` too: raise a limit that they exceed";

const WINDOWS: &str = "a program may have failed unnoticed, and `packages`, `systemd` and `user` steps did \
    nothing: remove those, list intended failures in `exitCodes`, and run the parents' pipelines and \
    then this one again";

const APPROVAL: &str = "no author of an added commit or changed setting can approve the next one: \
    keep another operator";
const GATES: &str = "webhook and query gates are now asked until a rollout ends: make sure that they \
    keep passing";
const LOG_ERRORS: &str = "in the next one, `logErrors` also counts the errors that services print: if \
    they always print some, raise the gate's `floor` for that rollout";
const IRREVERSIBLE: &str = "a run now fails if it lacks the commit for which an irreversible hook \
    ran: deploy such a version with `oast rollout start`";
const COMMANDS: &str = "a tag or retry of an older commit now only publishes, and `oast rollout \
    plan` exits with 1 if the rollout cannot start: check the scripts that deploy it";

/// The steps for a fleet with these gates, whose version is an old build.
pub(super) fn rollout_steps(gates: &[&RolloutGate], app: Option<&AppSpec>) -> Vec<&'static str> {
    let is_asked = |gate: &&RolloutGate| {
        matches!(
            gate,
            RolloutGate::Webhook(_) | RolloutGate::Prometheus(_) | RolloutGate::LogAnalytics(_)
        )
    };
    let steps = [
        (true, COMMANDS),
        (
            gates
                .iter()
                .any(|gate| matches!(gate, RolloutGate::Approval(it) if it.by_others)),
            APPROVAL,
        ),
        (gates.iter().any(is_asked), GATES),
        (
            app.is_some()
                && gates
                    .iter()
                    .any(|gate| matches!(gate, RolloutGate::LogErrors(_))),
            LOG_ERRORS,
        ),
        (
            app.is_some_and(|app| app.commands.values().any(|one| one.irreversible)),
            IRREVERSIBLE,
        ),
    ];
    steps
        .into_iter()
        .filter_map(|(applies, step)| applies.then_some(step))
        .collect()
}

/// The step for a local fleet without `local.memory`, whose version is an old build.
pub(super) fn unlimited_fleet_step(app: Option<&AppSpec>) -> Option<&'static str> {
    let has_unit = app?.services.values().any(|service| service.unit.is_some());
    has_unit.then_some(UNIT_MEMORY)
}

/// The step for a Windows image with these layers, without those of its stages.
pub(super) fn windows_step(layers: &[KeyParts]) -> Option<&'static str> {
    let is_unchecked = |parts: &KeyParts| {
        let is_step = parts.keys().any(|name| name.starts_with("step."));
        is_step && !parts.contains_key(LayerRecord::WINDOWS_PART)
    };
    layers.iter().any(is_unchecked).then_some(WINDOWS)
}

/// Whether these layers show that a worker before 0.3.0 built them.
pub(super) fn is_old_build(layers: &[KeyParts]) -> bool {
    let is_newer = |parts: &KeyParts| {
        parts.contains_key(LayerRecord::DATES_PART) || parts.contains_key(LayerRecord::WINDOWS_PART)
    };
    let app = layers.iter().rfind(|parts| parts.contains_key("step.app"));
    let has_old_app = app.is_some_and(|parts| !parts.contains_key(NEWER_APP_PART));
    let is_telling = |parts: &KeyParts| parts.contains_key("step.copy") || has_old_boot(parts);
    !layers.iter().any(is_newer) && (has_old_app || layers.iter().any(is_telling))
}

fn has_old_boot(parts: &KeyParts) -> bool {
    parts
        .get("booted system")
        .is_some_and(|version| version == "1")
}

/// The steps for a version with these layers; none once a newer worker has built it.
pub(super) fn upgrade_steps(layers: &[KeyParts], app: Option<&AppSpec>) -> Vec<&'static str> {
    let has_part = |name: &str| layers.iter().any(|parts| parts.contains_key(name));
    let values = |name: &'static str| layers.iter().filter_map(move |parts| parts.get(name));
    if !is_old_build(layers) {
        return Vec::new();
    }
    let services = || app.into_iter().flat_map(|app| app.services.values());
    let has_unit = |part: &str| {
        services().any(|service| {
            service
                .unit
                .as_ref()
                .is_some_and(|unit| unit.contains(part))
        })
    };
    let has_commands = services().any(|service| service.command.is_some())
        || app.is_some_and(|app| !app.commands.is_empty());
    let builds_java =
        values("step.run").any(|text| text.contains("mvn") || text.contains("gradle"));
    let steps = [
        (has_unit("nginx") && has_unit("-fpm"), HTACCESS),
        (has_commands, APP),
        (has_part("step.container"), DOCKERFILE),
        (layers.iter().any(has_old_boot), MACHINE),
        (builds_java, JAVA),
        (app.is_some(), SYSLOG),
    ];
    let steps = steps.into_iter();
    steps
        .filter_map(|(applies, step)| applies.then_some(step))
        .collect()
}

#[cfg(test)]
mod tests {
    use oast_model::pipeline::parse_pipeline;

    use super::*;

    #[test]
    fn an_old_version_gets_only_the_steps_that_concern_it() {
        let php = "{ web: { unit: nginx.service }, php: { unit: php8.2-fpm.service } }";
        let command = "{ web: { command: serve } }";
        for (parts, services, expected) in [
            ("step.copy=.", php, vec![HTACCESS, SYSLOG]),
            (
                "step.copy=.;step.run=./mvnw package",
                command,
                vec![APP, JAVA, SYSLOG],
            ),
            (
                "step.copy=.;step.container={}",
                "{ web: { unit: a.service } }",
                vec![DOCKERFILE, SYSLOG],
            ),
            (
                "booted system=1",
                "{ web: { unit: nginx.service } }",
                vec![MACHINE, SYSLOG],
            ),
            ("step.app=true", command, vec![APP, SYSLOG]),
            (
                &format!("step.app=true;{NEWER_APP_PART}=1"),
                command,
                vec![],
            ),
            ("booted system=2", command, vec![]),
            ("step.app=true;windows scripts=1", command, vec![]),
            ("step.copy=.;file dates=from the clock", php, vec![]),
        ] {
            let text = format!(
                "apiVersion: oast/v1\nname: web\nteam: demo\nbake: {{ from: debian-12 }}\n\
                 app: {{ services: {services} }}\npublish: {{ image: web, channel: stable }}\n"
            );
            let pipeline = parse_pipeline("oast.yaml", &text).into_result();
            let pipeline = pipeline.expect("a pipeline");
            let pairs = parts.split(';').filter_map(|part| part.split_once('='));
            let layer = pairs.map(|(name, value)| (name.to_owned(), value.to_owned()));
            let steps = upgrade_steps(&[layer.collect()], pipeline.app.as_deref());
            assert_eq!(steps, expected, "{parts}");
            let step = unlimited_fleet_step(pipeline.app.as_deref());
            assert_eq!(step.is_some(), services != command);
        }
    }

    #[test]
    fn a_windows_image_is_suspect_while_one_of_its_steps_is_unchecked() {
        let layer = |names: &[&str]| -> KeyParts {
            let parts = names.iter().map(|name| ((*name).to_owned(), String::new()));
            parts.collect()
        };
        let (base, old) = (layer(&["base"]), layer(&["step.run"]));
        let new = layer(&["step.run", LayerRecord::WINDOWS_PART]);
        assert_eq!(windows_step(&[base.clone(), new.clone()]), None);
        assert_eq!(windows_step(&[base, old, new]), Some(WINDOWS));
    }

    #[test]
    fn a_fleet_gets_the_steps_of_its_gates_and_hooks() {
        let text = "apiVersion: oast/v1\nname: web\nteam: demo\nbake: { from: debian-12 }\n\
        app: { services: { web: { command: serve } }, commands: { drop: { command: drop, irreversible: true } } }\n\
        publish: { image: web, channel: stable }\n\
        rollout: [{ fleet: prod, gates: [{ approval: {} }, { webhook: { url: 'https://example.com' } }] }]";
        let pipeline = parse_pipeline("oast.yaml", text)
            .into_result()
            .expect("a pipeline");
        let gates = Vec::from_iter(&pipeline.rollout[0].gates);
        assert_eq!(
            rollout_steps(&gates, pipeline.app.as_deref()),
            [COMMANDS, APPROVAL, GATES, IRREVERSIBLE]
        );
        assert_eq!(rollout_steps(&[], None), [COMMANDS]);
        let text = text.replace("approval: {}", "approval: { allowRequester: true }");
        let lenient = parse_pipeline("oast.yaml", &text).into_result();
        let gate = &lenient.expect("a pipeline").rollout[0].gates[0];
        assert_eq!(rollout_steps(&[gate], None), [COMMANDS]);
    }
}
