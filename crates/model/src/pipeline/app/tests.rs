use super::*;
use crate::document::CheckedDocument;
use crate::pipeline::{file, parse_pipeline};

const LINUX: &str = "debian-13";
const WINDOWS: &str = "{ azure: { publisher: a, offer: b, sku: c, os: windows } }";
const APP: &str = "app:
  workdir: /srv/till
  needs: [DB_URL, tls.key]
  services:
    web: { command: exec till serve }
    mail: { unit: php8.2-fpm, stopTimeout: 2m }
  commands:
    migrate: { command: till migrate, irreversible: true }
";

fn parsed(from: &str, keys: &str) -> CheckedDocument<Pipeline> {
    let text = format!(
        "apiVersion: oast/v1\nname: till\nteam: shop\nbake: {{ from: {from} }}\n\
         publish: {{ image: till, channel: stable }}\n{keys}\n"
    );
    parse_pipeline("oast.yaml", &text)
}

fn assert_rejected(from: &str, keys: &str, expected: &str) {
    let checked = parsed(from, keys);
    let messages: Vec<&str> = checked.problems.iter().map(|p| &*p.message).collect();
    assert!(checked.value.is_none(), "{keys}");
    let is_named = messages.iter().any(|message| message.contains(expected));
    assert!(is_named, "{keys}: {messages:?}");
}

#[test]
fn an_app_has_defaults_needs_version_four_and_is_printed_as_it_was_read() {
    let pipeline = parsed(LINUX, APP).into_result().expect("valid");
    let app = pipeline.app.as_deref().expect("an app");
    assert_eq!((app.user(), app.workdir()), ("app", "/srv/till"));
    assert_eq!(app.services["web"].stop_timeout, STOP_TIMEOUT);
    let unit = app.services["mail"].unit.as_deref();
    assert_eq!(unit, Some("php8.2-fpm.service"));
    assert_eq!(app.stop_timeout(), TimeSpan::from_secs(120));
    assert_eq!(app.commands["migrate"].timeout, APP_COMMAND_TIMEOUT);
    assert_eq!(pipeline.since(), 4);
    let again = parse_pipeline("oast.yaml", &file::to_yaml(&pipeline));
    assert_eq!(again.value, Some(pipeline));
}

#[test]
fn the_app_step_is_appended_last_and_cannot_be_declared_by_hand() {
    let mut pipeline = parsed("debian-13, steps: [{ run: id }]", APP)
        .value
        .expect("valid");
    expand_app(&mut pipeline);
    let last = &pipeline.bake.steps[1];
    assert_eq!(last.action.key(), "app");
    assert_eq!(last.title(), "app: guest daemon, mail, web");
    assert!(pipeline.bake.features().contains(Feature::AppServices));
    let written = "debian-13, steps: [{ app: { needs: [A] } }]";
    assert_rejected(written, "", "does not support the key `app`");
}

#[test]
fn mistakes_in_an_app_are_named() {
    let web = "services: { web: { command: id } }";
    for (keys, expected) in [
        ("needs: [A]".to_owned(), "neither services nor commands"),
        (
            "services: { web: {} }".to_owned(),
            "requires `command`, `stage`, `unit` or `site`",
        ),
        (
            "services: { web: id }".to_owned(),
            "a service must be a map",
        ),
        (
            "services: { Web: { command: id } }".to_owned(),
            "not a valid service or command name",
        ),
        (
            "services: { a: { command: id, unit: a } }".to_owned(),
            "both",
        ),
        (
            "services: { a: { unit: a.timer } }".to_owned(),
            "not a service",
        ),
        (
            "services: { a: { unit: a@.service } }".to_owned(),
            "can be started",
        ),
        (
            "services: { a: { unit: oast-guest } }".to_owned(),
            "reserved",
        ),
        (
            "services: { a: { unit: x }, b: { unit: x.service } }".to_owned(),
            "both use",
        ),
        (
            "services: { a: { unit: x, stopTimeout: 2h } }".to_owned(),
            "stop timeout",
        ),
        (format!("{web}, user: 'www:www'"), "not a valid user name"),
        (format!("{web}, workdir: srv"), "not absolute"),
        (format!("{web}, needs: [A, A]"), "listed twice"),
        (
            format!("{web}, needs: [A=hunter2]"),
            "assign a value to `A`",
        ),
        (format!("{web}, needs: [OAST_FLEET]"), "reserved"),
        (format!("{web}, needs: [a/b]"), "not a valid variable"),
    ] {
        assert_rejected(LINUX, &format!("app: {{ {keys} }}"), expected);
    }
}

#[test]
fn a_windows_app_has_a_directory_with_a_drive_and_no_daemon() {
    assert_rejected(WINDOWS, APP, "requires a `workdir` with a drive");
    let keys = APP.replace("/srv/till", r"C:\till");
    assert_rejected(LINUX, &keys, "is a Windows path");
    assert_rejected(
        LINUX,
        "app: { services: { a: { site: b } } }",
        "a site of IIS",
    );
    let pipeline = parsed(WINDOWS, &keys).into_result().expect("valid");
    assert_eq!(pipeline.since(), 5);
    let app = pipeline.app.expect("an app");
    assert!(app.is_for_windows() && !app.has_daemon());

    let mut pipeline = parsed(WINDOWS, "app: { needs: [A] }").value.expect("valid");
    expand_app(&mut pipeline);
    assert!(pipeline.bake.steps.is_empty());
}

#[test]
fn a_boot_test_is_checked_against_the_app() {
    let test = |keys: &str| format!("{APP}test: [{{ boot: {{ {keys} }} }}]");
    let whole = "settings: { env: { DB_URL: 0300 }, files: { tls.key: '' } }, before: [migrate], steps: [{ packages: [redis] }]";
    let pipeline = parsed(LINUX, &test(whole)).into_result().expect("valid");
    let [TestSpec::Boot(boot)] = pipeline.test.as_slice() else {
        panic!("{:?}", pipeline.test);
    };
    assert_eq!(boot.setup.settings.env["DB_URL"], "0300");
    assert!(parsed(LINUX, &test("timeout: 1m")).problems.is_empty());
    let warned = parsed(LINUX, &test("checks: [{ tcp: { port: 80 } }]"));
    assert!(warned.value.is_some() && warned.problems[0].message.contains("skipped"));
    for (keys, expected) in [
        ("settings: { env: { DB_URL: a } }", "lists tls.key"),
        (
            "settings: { env: { DB_URL: { secret: db } } }",
            "cannot receive secrets",
        ),
        ("settings: { files: { ../a: b } }", "not a valid file name"),
        ("before: [migrat]", "does not define `migrat`"),
        ("in: vm, steps: [{ run: id }]", "cannot have `steps`"),
        (
            "steps: [{ copy: { from: a, to: /a } }]",
            "a test step must be",
        ),
    ] {
        assert_rejected(LINUX, &test(keys), expected);
    }
    let alone = "test: [{ boot: { settings: { env: { A: b } } } }]";
    assert_rejected(LINUX, alone, "requires services or commands");
}

const STAGES: &str = "debian-13, stages: { site: { from: debian-12 }, tool: { from: debian-12 } }";

#[test]
fn services_and_commands_run_in_stages() {
    let app = "app:
  services:
    web: { stage: site, command: site --port 80 }
    api: { stage: site }
    queue: { stage: site, args: [work, '', 0300] }
  commands:
    migrate: { stage: tool }
    prune: { command: prune }
";
    let mut pipeline = parsed(STAGES, app).into_result().expect("valid");
    let again = parse_pipeline("oast.yaml", &file::to_yaml(&pipeline));
    assert_eq!(again.value.as_ref(), Some(&pipeline));
    expand_app(&mut pipeline);
    let app = pipeline.bake.app().expect("the last step");
    assert_eq!(Vec::from_iter(app.stages()), ["site", "tool"]);
    assert_eq!(app.services["queue"].args, ["work", "", "0300"]);
    let has_defaults = |name: &str| app.services[name].has_container_defaults(name);
    assert_eq!(
        ["web", "api", "queue"].map(has_defaults),
        [true, true, false]
    );
    assert_eq!(pipeline.bake.steps[0].action.stages(), ["site", "tool"]);
    let features = pipeline.bake.features();
    assert!(features.contains(Feature::ContainerServices));
}

#[test]
fn mistakes_in_containers_are_named() {
    for (keys, expected) in [
        ("services: { a: { stage: sight } }", "sight"),
        ("commands: { a: { stage: tools } }", "tools"),
        ("services: { a: { stage: site, unit: a } }", "both `stage`"),
        ("services: { a: { command: a, args: [b] } }", "exclusive"),
        (
            "services: { a: { unit: a, args: [b] } }",
            "requires `stage`",
        ),
        ("services: { a: { stage: site, args: [] } }", "is empty"),
        (
            "commands: { a: { timeout: 1m } }",
            "needs the key `command`",
        ),
        (
            "commands: { a: { stage: site, command: a, args: [b] } }",
            "exclusive",
        ),
    ] {
        assert_rejected(STAGES, &format!("app: {{ {keys} }}"), expected);
    }
    let warned = parsed(STAGES, "app: { user: a, services: { a: { stage: site } } }");
    assert!(warned.value.is_some());
    assert!(warned.problems[0].message.contains("does not apply"));
}
