//! The scripts of `app`: its installation, a release, modes and commands.

use std::fs;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use oast_guest_protocol::{
    GuestCommand, GuestFile, GuestMode, GuestRelease, GuestReleaseId, GuestRunOutcome,
    GuestVariable, ProcessEnd,
};
use oast_model::pipeline::{StepAction, StepEnvironment, parse_pipeline};
use oast_model::time::Timestamp;
use oast_tests::dice::Dice;
use oast_tests::wait::{LONG, seen, until_blocking};
use oast_worker::fleets::windows_status::parse_status;
use oast_worker::windows::app::{OTHER_RELEASE, mode_script, release_script, status_script};
use oast_worker::windows::execution::{
    ExecutionResult, INTERRUPTED, NO_RELEASE, ResultParts, WindowsExecution,
};
use oast_worker::windows::step::WindowsStep;
use serde_json::json;

use super::machine::{ScriptRun, WindowsHost, WindowsTools, write_program};
use super::{AWKWARD, BASE};

const SECRET: &str = "sesame’s password";
const SERVICES: &str = "services: { web: { site: Default Web Site, stopTimeout: 9s }, \
                        queue: { command: queue.exe, stopTimeout: 1s } }";

/// A machine with IIS and `C:\app`, after the step of an `app` with these keys.
fn install(test: &str, keys: &str) -> Result<Option<(WindowsHost, ScriptRun)>> {
    let Some(tools) = WindowsTools::find(test) else {
        return Ok(None);
    };
    let host = WindowsHost::new(&tools, None, "")?;
    host.run_text("Install-WindowsFeature Web-Server", None, false)?;
    // It ignores the request to stop.
    let queue = r#"trap '' TERM; printf %s "$TITLE" > "${0%/*}/title"; exec sleep 600"#;
    write_program(&host.path("app/queue.exe"), queue)?;
    write_program(&host.path("app/crash.exe"), "sleep 1")?;
    let text = format!(
        "apiVersion: oast/v1\nname: a\nteam: a\nbake: {{ from: {BASE} }}\n\
         app: {{ workdir: 'C:/app', {keys} }}\npublish: {{ image: a, channel: a }}\n"
    );
    let parsed = parse_pipeline("oast.yaml", &text);
    let app = parsed.value.context(format!("{:?}", parsed.problems))?.app;
    let step = WindowsStep {
        action: &StepAction::App(app.context("an app")?),
        state: &StepEnvironment::fresh(),
        secrets: Vec::new(),
        is_from_template: false,
    };
    let ran = host.run(&step.script().context("a script")?)?;
    Ok(Some((host, ran)))
}

fn release(revision: u64, services: &[&str]) -> GuestRelease {
    let variable = |name: &str, value: &str, secret: bool| GuestVariable {
        name: name.to_owned(),
        value: value.to_owned(),
        secret,
    };
    GuestRelease {
        id: GuestReleaseId {
            version: "shop:1".to_owned(),
            revision,
            ..GuestReleaseId::default()
        },
        variables: vec![
            variable("TITLE", AWKWARD, false),
            variable("DB", SECRET, true),
        ],
        files: vec![GuestFile {
            name: "note.txt".to_owned(),
            content: AWKWARD.as_bytes().into(),
            secret: false,
        }],
        services: Some(services.iter().map(|name| (*name).to_owned()).collect()),
        ports: vec![8080],
        ..GuestRelease::default()
    }
}

/// The states of the site and of the service.
fn states(host: &WindowsHost) -> Result<String> {
    let script = r#""$((Get-IISServerManager).Sites[0].State) $((Get-Service app-queue).Status)""#;
    Ok(host.run_text(script, None, false)?.stdout.trim().to_owned())
}

#[test]
fn services_start_only_with_their_settings_and_keep_them_through_a_reboot() -> Result<()> {
    let test = "services_start_only_with_their_settings_and_keep_them_through_a_reboot";
    let Some((host, installed)) = install(test, SERVICES)? else {
        return Ok(());
    };
    ensure!(installed.exit == 0, "{installed:?}");
    host.reboot()?;
    ensure!(states(&host)? == "Stopped Stopped");

    let script = release_script(&release(1, &["web", "queue"]), GuestMode::Serving);
    ensure!(!script.text.contains("sesame") && !script.text.contains("Today"));
    let ran = host.run(&script)?;
    ensure!(ran.exit == 0 && ran.stdout.is_empty(), "{ran:?}");
    let system = host.system()?;
    let pool = &system["Pools"]["DefaultAppPool"];
    ensure!(
        pool["Variables"]["TITLE"] == AWKWARD && pool["Variables"]["DB"] == SECRET,
        "{pool}"
    );
    ensure!(
        pool["ShutdownSeconds"] == 9.0 && pool["Variables"]["OAST_SERVICE"] == "web",
        "{pool}"
    );
    ensure!(fs::read_to_string(host.path("ProgramData/Oast/files/note.txt"))? == AWKWARD);
    let administrators = "D:P(A;OICI;FA;;;SY)(A;OICI;FA;;;BA)";
    let lists = json!({
        r"C:\ProgramData\Oast": administrators,
        r"C:\ProgramData\Oast\files": format!(
            r"{administrators}(A;OICI;FR;;;<NT SERVICE\app-queue>)(A;OICI;FR;;;<IIS APPPOOL\DefaultAppPool>)"
        ),
        r"HKLM:\SYSTEM\CurrentControlSet\Services\app-queue":
            r"D:P(A;CI;KA;;;SY)(A;CI;KA;;;BA)(A;CI;KR;;;<NT SERVICE\app-queue>)",
    });
    ensure!(system["Lists"] == lists, "{system}");
    ensure!(system["Firewall"] == json!({"oast-8080": "Inbound Allow TCP 8080"}));

    fs::remove_file(host.path("app/title"))?;
    host.reboot()?;
    ensure!(states(&host)? == "Started Running");
    until_blocking("the service's setting", LONG, || {
        let title = fs::read_to_string(host.path("app/title")).unwrap_or_default();
        Ok(seen((title == AWKWARD).then_some(()), title))
    })?;

    let other = host.run(&release_script(&release(2, &["web"]), GuestMode::Stopped))?;
    ensure!(other.exit == i64::from(OTHER_RELEASE), "{other:?}");
    ensure!(host.system()? == system);
    for (mode, expected) in [
        (GuestMode::Standby, "Started Stopped"),
        (GuestMode::Stopped, "Stopped Stopped"),
    ] {
        let ran = host.run(&mode_script(mode))?;
        ensure!(
            ran.exit == 0 && states(&host)? == expected,
            "{mode:?}: {ran:?}"
        );
        host.reboot()?;
        ensure!(states(&host)? == expected, "{mode:?} after a reboot");
    }
    ensure!(host.run(&script)?.exit == 0 && states(&host)? == "Started Running");
    Ok(())
}

/// The state and the exits of each service, as the instance reports them.
fn status(host: &WindowsHost) -> Result<String> {
    let ran = host.run(&status_script())?;
    let report = parse_status(&ran.stdout, Timestamp::EPOCH).context(format!("{ran:?}"))?;
    ensure!(report.revision == Some(4));
    let lines = report.services.iter().map(|one| {
        let (state, cause) = (one.state.as_str(), one.cause());
        format!("{} {state} {}{cause}", one.name, one.restarts)
    });
    let text = Vec::from_iter(lines).join(", ");
    Ok(text.replace("; with `azure.logs`, see `oast logs`", ""))
}

#[test]
fn the_status_counts_exits_even_if_the_service_runs_again() -> Result<()> {
    let test = "the_status_counts_exits_even_if_the_service_runs_again";
    let Some((host, _)) = install(test, SERVICES)? else {
        return Ok(());
    };
    ensure!(host.run(&status_script())?.exit == i64::from(NO_RELEASE));
    host.run(&release_script(
        &release(4, &["web", "queue"]),
        GuestMode::Serving,
    ))?;
    let kill = "Stop-Detached app-queue KILL; while (Test-Process app-queue) { }";
    let restarted = "queue active 1 (restarted by Windows), web active 0";
    let stopped = "queue failed 2 (crashed), web failed 1 (its site or pool has stopped)";
    for (event, expected) in [
        (format!("{kill}; Start-Service app-queue"), restarted),
        (String::new(), restarted),
        (
            format!("{kill}; Set-IisState DefaultAppPool $false"),
            stopped,
        ),
    ] {
        host.run_text(&event, None, false)?;
        let status = status(&host)?;
        ensure!(status == expected, "{event}: {status}");
    }
    host.reboot()?;
    ensure!(status(&host)? == "queue active 0, web active 0");
    host.run(&mode_script(GuestMode::Standby))?;
    ensure!(status(&host)? == "web active 0");
    Ok(())
}

#[test]
fn a_service_that_is_missing_or_exits_is_named() -> Result<()> {
    let test = "a_service_that_is_missing_or_exits_is_named";
    for (service, cause) in [
        (
            "site: Shop",
            "IIS has no site Shop, but only these: Default Web Site",
        ),
        ("unit: Spooler", "the image has no Windows service Spooler"),
        (
            "command: shop.exe",
            r"runs shop.exe, which is neither in C:\app nor on PATH",
        ),
        (
            "command: crash.exe",
            "the service web exited after it had started",
        ),
    ] {
        let Some((host, mut ran)) =
            install(test, &format!("services: {{ web: {{ {service} }} }}"))?
        else {
            return Ok(());
        };
        if ran.exit == 0 {
            ran = host.run(&release_script(&release(1, &["web"]), GuestMode::Serving))?;
        }
        ensure!(
            ran.exit == 1 && ran.stderr.contains(cause),
            "{service}: {ran:?}"
        );
    }
    Ok(())
}

fn execution(operation: &str, command: GuestCommand) -> WindowsExecution {
    WindowsExecution {
        operation: operation.to_owned(),
        command,
        input: Vec::new(),
        timeout: LONG,
    }
}

fn shell(line: &str) -> GuestCommand {
    GuestCommand::Argv(["sh", "-c", line].map(str::to_owned).into())
}

/// The result, and the number of its parts.
fn execute(host: &WindowsHost, execution: &WindowsExecution) -> Result<(ExecutionResult, u32)> {
    let (mut parts, mut count) = (ResultParts::default(), 0);
    loop {
        let script = execution.script(&parts);
        let ran = host.run(&script)?;
        ensure!(ran.exit == 0 && ran.stdout.len() <= 4096, "{ran:?}");
        count += 1;
        if let Some(result) = parts
            .add(&script, &ran.stdout)
            .map_err(|why| anyhow!(why))?
        {
            return Ok((result, count));
        }
    }
}

#[test]
fn a_command_runs_at_most_once_and_gives_its_exit_code_and_masked_output() -> Result<()> {
    let test = "a_command_runs_at_most_once_and_gives_its_exit_code_and_masked_output";
    let migrate = "Add-Content count $env:OAST_VERSION; \\\"é $env:DB\\\"; sh -c 'exit 3'; 'after'";
    let keys = format!("commands: {{ migrate: {{ command: \"{migrate}\" }} }}");
    let Some((host, _)) = install(test, &keys)? else {
        return Ok(());
    };
    let hook = execution("x-1", GuestCommand::Named("migrate".to_owned()));
    let first = || hook.script(&ResultParts::default());
    ensure!(host.run(&first())?.exit == i64::from(NO_RELEASE));
    ensure!(
        host.run(&release_script(&release(1, &[]), GuestMode::Serving))?
            .exit
            == 0
    );

    // Two attempts at once, and a later one.
    let results = std::thread::scope(|scope| {
        let attempts = [(); 2].map(|()| scope.spawn(|| execute(&host, &hook)));
        attempts.map(|attempt| attempt.join().expect("no panic"))
    });
    for result in results.into_iter().chain([execute(&host, &hook)]) {
        let (result, _) = result?;
        ensure!(
            result.outcome == GuestRunOutcome::Ended(ProcessEnd::Code(3)),
            "{result:?}"
        );
        ensure!(result.stdout == "é ***\n".as_bytes(), "{result:?}");
        ensure!(
            result
                .stderr
                .starts_with(b"line 1: a program ended with exit code 3")
        );
    }
    ensure!(fs::read_to_string(host.path("app/count"))? == "shop:1\n");

    let dying = execution("x-2", shell("echo once >> died; kill -9 $PPID"));
    let script = || dying.script(&ResultParts::default());
    ensure!(host.run(&script())?.exit == -1);
    ensure!(host.run(&script())?.exit == i64::from(INTERRUPTED));
    ensure!(fs::read_to_string(host.path("app/died"))? == "once\n");

    let mut dice = Dice::new(7);
    let mut echo = execution("x-3", shell("cat; echo end >&2"));
    echo.input = (0..7000).map(|_| dice.below(256) as u8).collect();
    let (result, parts) = execute(&host, &echo)?;
    ensure!(result.stdout == echo.input && result.stderr == b"end\n" && parts == 3);

    let mut slow = execution("x-4", shell("echo before; sleep 600"));
    slow.timeout = Duration::from_secs(2);
    let (result, _) = execute(&host, &slow)?;
    ensure!(result.outcome == GuestRunOutcome::TimedOut && result.stdout == b"before\n");

    let missing = execution("x-5", GuestCommand::Argv(vec!["missing.exe".to_owned()]));
    let not_found = GuestRunOutcome::NotStarted("the program missing.exe was not found".to_owned());
    ensure!(execute(&host, &missing)?.0.outcome == not_found);

    let (result, parts) = execute(&host, &execution("x-6", shell("seq 60000")))?;
    let text = String::from_utf8(result.stdout)?;
    let is_cut = text.contains("bytes of output are left out");
    ensure!(is_cut && text.starts_with("1\n") && text.ends_with("\n60000\n") && parts <= 32);
    Ok(())
}
