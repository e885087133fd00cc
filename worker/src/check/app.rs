//! Starts the services of an image's `app` in a boot test, where no farm delivers a release.
//!
//! The test's settings go to the guest daemon through the root shell, so this works wherever a
//! test boots.

use std::time::Duration;

use oast_daemon::clock::{Clock, with_timeout};
use oast_guest_protocol::app::ImageService;
use oast_guest_protocol::cause::error_line;
use oast_guest_protocol::layout::DAEMON_PATH;
use oast_guest_protocol::{GuestCheck, GuestFile, GuestRelease, GuestReleaseId, GuestVariable};
use oast_model::pipeline::{AppSpec, BootTest, ImageCheck, OsFamily, TestSettings};

use super::{CheckTarget, GuestOutput, check_display_name, shell_quote, wait_for_boot, windows};
use crate::runner::AttemptError;

/// The fleet that services see in a test.
const TEST_FLEET: &str = "test";
/// The version and release that they see. The image has no number yet.
const TEST_VERSION: &str = "test:0";
/// The longest wait for the image's other units, such as a database, before the services start.
const BOOT_WAIT: Duration = Duration::from_secs(30);
/// The longest wait for services that lack settings.
const INCOMPLETE_WAIT: Duration = Duration::from_secs(15);
/// The number of output lines that a failure shows.
const FAILURE_LINES: usize = 20;

/// Runs the commands of `before` and starts the services, within `limit`. Returns the test to run
/// next: if the services do not start and lack settings, it has no checks that need them.
///
/// # Errors
/// A command or a service failed.
pub async fn start_app(
    clock: &dyn Clock,
    machine: &CheckTarget,
    test: &BootTest,
    limit: Duration,
    mut on_progress: impl FnMut(String),
) -> Result<BootTest, AttemptError> {
    let mut rest = test.clone();
    let Some(app) = &test.setup.app else {
        return Ok(rest);
    };
    let missing = test.setup.missing_settings(app).join(", ");
    let started = match machine.shell.os() {
        OsFamily::Linux => {
            let is_complete = missing.is_empty();
            start_daemon(clock, machine, (test, is_complete), limit, &mut on_progress).await?
        }
        OsFamily::Windows => {
            windows::start_services(clock, machine, (test, app), limit, &mut on_progress).await?
        }
    };
    let units = unit_names(app);
    if !missing.is_empty() {
        rest.allow_failed_units.extend(units.iter().cloned());
    }
    let is_allowed = |unit: &String| {
        let mut allowed = test.allow_failed_units.iter();
        allowed.any(|name| is_same_unit(name, unit))
    };
    for line in started.output.lines() {
        on_progress(line.to_owned());
    }
    if started.status == 0 {
        on_progress("app: its services are running".to_owned());
    } else if !missing.is_empty() {
        on_progress(format!(
            "warning: the services did not start because the test does not provide {missing}; add \
             `settings` to the test"
        ));
        rest.checks.retain(|check| {
            let is_skipped = needs_services(check, &units);
            if is_skipped {
                on_progress(format!(
                    "warning: {} was skipped",
                    check_display_name(check)
                ));
            }
            !is_skipped
        });
    } else if app.is_for_windows() || !units.iter().any(is_allowed) {
        let reason = "the services of `app` did not start in the boot test";
        return Err(daemon_failure(reason, &started));
    }
    // Otherwise the last part of the test decides whether the failed unit is an allowed one.
    Ok(rest)
}

/// Runs the commands of `before`, and returns the daemon's result of starting the services.
async fn start_daemon(
    clock: &dyn Clock,
    machine: &CheckTarget,
    (test, is_complete): (&BootTest, bool),
    limit: Duration,
    on_progress: &mut impl FnMut(String),
) -> Result<GuestOutput, AttemptError> {
    let end = clock.monotonic() + limit;
    let left = || end.saturating_sub(clock.monotonic());
    wait_for_boot(clock, machine, BOOT_WAIT.min(limit / 2)).await;
    let installed = run_with_timeout(clock, machine, &install_command(test), left()).await?;
    installed
        .output
        .lines()
        .for_each(|line| on_progress(line.to_owned()));
    if installed.status != 0 {
        let reason = match test.setup.before.is_empty() {
            true => "the guest daemon did not accept the test's settings",
            false => "a `before` command failed in the boot test",
        };
        return Err(daemon_failure(reason, &installed));
    }
    let patience = match is_complete {
        true => left(),
        false => INCOMPLETE_WAIT.min(left() / 2),
    };
    // The daemon's own report is better than a timeout, so it must come first.
    let seconds = patience.as_secs().saturating_sub(1).max(1);
    let wait = format!("{DAEMON_PATH} wait {seconds}");
    run_with_timeout(clock, machine, &wait, left()).await
}

pub(super) async fn run_with_timeout(
    clock: &dyn Clock,
    machine: &CheckTarget,
    command: &str,
    limit: Duration,
) -> Result<GuestOutput, AttemptError> {
    match with_timeout(clock, limit, machine.shell.run(command)).await {
        Ok(ran) => ran.map_err(|why| AttemptError::errored(format!("cannot start the app: {why}"))),
        Err(_) => Err(AttemptError::failed(
            "the `app` services and the `before` commands took longer than the test's `timeout`",
        )),
    }
}

fn install_command(test: &BootTest) -> String {
    let app = test.setup.app.as_ref();
    let has_containers = app.is_some_and(|app| !app.stages().is_empty());
    let release = serde_json::to_string(&GuestRelease {
        check: has_containers.then_some(GuestCheck::Containers),
        ..release_for_test(&test.setup.settings)
    });
    let release = shell_quote(&release.expect("a release has only text keys"));
    let mut command = format!("printf %s {release} | {DAEMON_PATH} install");
    for name in &test.setup.before {
        command.push_str(" --before ");
        command.push_str(&shell_quote(name));
    }
    command
}

pub(super) fn release_for_test(settings: &TestSettings) -> GuestRelease {
    let variables = settings.env.iter().map(|(name, value)| GuestVariable {
        name: name.clone(),
        value: value.clone(),
        secret: false,
    });
    // The daemon derives Oast's other variables itself.
    let own = GuestVariable {
        name: "OAST_RELEASE".to_owned(),
        value: TEST_VERSION.to_owned(),
        secret: false,
    };
    let files = settings.files.iter().map(|(name, content)| GuestFile {
        name: name.clone(),
        content: content.as_bytes().into(),
        secret: false,
    });
    GuestRelease {
        id: GuestReleaseId {
            fleet: TEST_FLEET.to_owned(),
            version: TEST_VERSION.to_owned(),
            ..GuestReleaseId::default()
        },
        variables: variables.chain([own]).collect(),
        files: files.collect(),
        ..GuestRelease::default()
    }
}

fn unit_names(app: &AppSpec) -> Vec<String> {
    let units = app.services.iter().map(|(name, service)| {
        let service = ImageService {
            unit: service.unit.clone(),
            ..ImageService::default()
        };
        service.unit_name(name)
    });
    units.collect()
}

fn is_same_unit(raw_name: &str, unit: &str) -> bool {
    raw_name == unit || unit.strip_suffix(".service") == Some(raw_name)
}

fn needs_services(check: &ImageCheck, units: &[String]) -> bool {
    match check {
        ImageCheck::Http(_) | ImageCheck::Tcp { .. } => true,
        ImageCheck::SystemdUnit(name) => units.iter().any(|unit| is_same_unit(name, unit)),
        ImageCheck::Closed { .. } | ImageCheck::Command(_) | ImageCheck::File { .. } => false,
    }
}

/// Adds the daemon's own error, which names the service or command and quotes its error line.
pub(super) fn daemon_failure(reason: &str, ran: &GuestOutput) -> AttemptError {
    let mut lines = ran.output.lines().rev();
    let own = lines.find_map(|line| line.strip_prefix("error: "));
    let reason = match own.map(str::to_owned).or_else(|| error_line(&ran.output)) {
        Some(cause) => format!("{reason}: {cause}"),
        None => reason.to_owned(),
    };
    let mut details: Vec<String> = ran.output.lines().map(str::to_owned).collect();
    details.drain(..details.len().saturating_sub(FAILURE_LINES));
    AttemptError::Failed { reason, details }
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, Ipv4Addr};
    use std::sync::{Arc, Mutex};

    use futures_util::future::BoxFuture;
    use oast_daemon::clock::SystemClock;
    use oast_model::pipeline::{TestSpec, expand_app, parse_pipeline};

    use super::*;
    use crate::check::GuestShell;

    /// A booted machine whose services crash.
    #[derive(Debug, Default)]
    struct CrashingApp(Mutex<Vec<String>>);

    impl GuestShell for CrashingApp {
        fn run<'a>(&'a self, command: &'a str) -> BoxFuture<'a, Result<GuestOutput, String>> {
            self.0.lock().unwrap().push(command.to_owned());
            let (status, output) = match command.contains(" wait ") {
                true => (1, "web: no database".to_owned()),
                false => (0, String::new()),
            };
            Box::pin(async move { Ok(GuestOutput { status, output }) })
        }
    }

    /// The result, and the commands and log lines on the way to it.
    async fn start(keys: &str) -> (Result<BootTest, AttemptError>, String) {
        let text = format!(
            "apiVersion: oast/v1\nname: till\nteam: shop\nbake: {{ from: debian-13 }}\n\
             app: {{ needs: [DB], services: {{ web: {{ command: till }} }}, commands: {{ seed: {{ command: id }} }} }}\n\
             test: [{{ boot: {{ checks: [{{ tcp: {{ port: 80 }} }}, {{ command: id }}], {keys} }} }}]\n\
             publish: {{ image: till, channel: stable }}\n"
        );
        let mut pipeline = parse_pipeline("oast.yaml", &text).into_result().unwrap();
        expand_app(&mut pipeline);
        let TestSpec::Boot(test) = &pipeline.test[0] else {
            unreachable!("it is a boot test");
        };
        let shell = Arc::new(CrashingApp::default());
        let machine = CheckTarget {
            dial: Arc::new(IpAddr::from(Ipv4Addr::LOCALHOST)),
            shell: shell.clone(),
        };
        let told = |line: String| shell.0.lock().unwrap().push(line);
        let limit = Duration::from_secs(60);
        let result = start_app(&SystemClock, &machine, test, limit, told).await;
        let said = shell.0.lock().unwrap().join("\n");
        (result, said)
    }

    #[tokio::test]
    async fn a_crash_with_all_settings_fails_the_test_with_the_services_own_line() {
        let (result, said) = start("settings: { env: { DB: \"it's\" } }, before: [seed]").await;
        assert!(said.contains(r#""value":"it'\''s""#), "{said}");
        assert!(said.contains("install --before 'seed'"), "{said}");
        assert!(said.contains("OAST_RELEASE"), "{said}");
        assert!(said.ends_with("web: no database"), "{said}");
        assert!(
            matches!(&result, Err(AttemptError::Failed { details, .. }) if details == &["web: no database"]),
            "{result:?}"
        );
    }

    #[tokio::test]
    async fn a_crash_without_settings_skips_only_the_checks_that_need_the_services() {
        let (result, said) = start("timeout: 1m").await;
        let rest = result.unwrap();
        assert_eq!(rest.checks, [ImageCheck::Command("id".to_owned())]);
        assert_eq!(rest.allow_failed_units, ["app-web.service"]);
        assert!(said.contains("does not provide DB"), "{said}");
        assert!(said.contains("tcp :80 was skipped"), "{said}");
    }
}
