//! Starts the services of a Windows image's `app` in a boot test, and checks them at its end.

use std::time::Duration;

use oast_daemon::clock::Clock;
use oast_guest_protocol::{GuestMode, GuestRelease};
use oast_model::pipeline::{AppSpec, BootTest, ImageCheck};

use super::app::{daemon_failure, release_for_test, run_with_timeout};
use super::{CheckTarget, GuestOutput};
use crate::runner::AttemptError;
use crate::windows::app::{running_services_script, test_command_script, test_release_script};

/// A Run Command can take minutes.
const LAST_CHECK: Duration = Duration::from_secs(300);

/// Runs the commands of `before`, and returns the result of starting the services.
pub(super) async fn start_services(
    clock: &dyn Clock,
    machine: &CheckTarget,
    (test, app): (&BootTest, &AppSpec),
    limit: Duration,
    on_progress: &mut impl FnMut(String),
) -> Result<GuestOutput, AttemptError> {
    let ports = test.checks.iter().filter_map(|check| match check {
        ImageCheck::Http(http) => http.port,
        ImageCheck::Tcp { port } => Some(*port),
        ImageCheck::Closed { .. }
        | ImageCheck::Command(_)
        | ImageCheck::SystemdUnit(_)
        | ImageCheck::File { .. } => None,
    });
    let release = GuestRelease {
        instance: "test".to_owned(),
        services: Some(app.services.keys().cloned().collect()),
        ports: ports.collect(),
        ..release_for_test(&test.setup.settings)
    };
    let end = clock.monotonic() + limit;
    let left = || end.saturating_sub(clock.monotonic());
    let before = test.setup.before.iter();
    let before = before.filter_map(|name| app.commands.get(name));
    let mut scripts = Vec::from_iter(before.map(|one| test_command_script(app, one, &release)));
    if !scripts.is_empty() && !release.files.is_empty() {
        scripts.insert(0, test_release_script(&release, GuestMode::Stopped));
    }
    for script in scripts {
        let ran = run_with_timeout(clock, machine, &script, left()).await?;
        ran.output
            .lines()
            .for_each(|line| on_progress(line.to_owned()));
        if ran.status != 0 {
            let reason = "a `before` command failed in the boot test";
            return Err(daemon_failure(reason, &ran));
        }
    }
    let script = test_release_script(&release, GuestMode::Serving);
    run_with_timeout(clock, machine, &script, left()).await
}

/// Fails if a service that had all its settings no longer runs.
pub(super) async fn require_running_services(
    clock: &dyn Clock,
    machine: &CheckTarget,
    test: &BootTest,
) -> Result<(), AttemptError> {
    let has_started =
        |app: &AppSpec| !app.services.is_empty() && test.setup.missing_settings(app).is_empty();
    if !test.setup.app.as_deref().is_some_and(has_started) {
        return Ok(());
    }
    let ran = run_with_timeout(clock, machine, &running_services_script(), LAST_CHECK).await?;
    match ran.status {
        0 => Ok(()),
        _ => Err(daemon_failure("a service failed in the boot test", &ran)),
    }
}
