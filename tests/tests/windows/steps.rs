//! The scripts of steps and checks, one at a time.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use oast_model::pipeline::{OsFamily, StepAction, StepEnvironment, parse_pipeline};
use oast_tests::need;
use oast_worker::windows::checks;
use oast_worker::windows::step::WindowsStep;
use serde_json::{Value, json};

use super::machine::{ScriptRun, WindowsHost, WindowsTools, write_program};
use super::{AWKWARD, BASE};

/// Runs the last of these steps with these files of the commit. It has a secret if it names one.
fn run_step(host: &WindowsHost, steps: &Value, files: &[(&str, &[u8])]) -> Result<ScriptRun> {
    let text = format!(
        "apiVersion: oast/v1\nname: a\nteam: a\nbake: {{ from: {BASE}, steps: {steps} }}\n\
         publish: {{ image: a, channel: a }}\n"
    );
    let parsed = parse_pipeline("oast.yaml", &text);
    let bake = parsed.value.context(format!("{:?}", parsed.problems))?.bake;
    let mut archive = tar::Builder::new(Vec::new());
    for (path, content) in files {
        let mut header = tar::Header::new_gnu();
        header.set_mode(0o755);
        header.set_size(content.len() as u64);
        archive.append_data(&mut header, path, *content)?;
    }
    host.attach(&archive.into_inner()?)?;
    let (index, last) = (bake.steps.len() - 1, bake.steps.last().context("a step")?);
    let secret = format!("sesame {AWKWARD}");
    let step = WindowsStep {
        action: &last.action,
        state: &StepEnvironment::at(&bake, index),
        secrets: Vec::from_iter(last.action.secrets().first().map(|_| ("TOKEN", &*secret))),
        is_from_template: last.name.as_deref() == Some("of Packer"),
    };
    let script = step.script().context("a script")?;
    ensure!(!script.text.contains("sesame"));
    let mut ran = host.run(&script)?;
    let is_good = |code: &u32| i64::from(*code) == ran.exit;
    if matches!(&last.action, StepAction::Run(run) if run.success_codes(OsFamily::Windows).iter().any(is_good))
    {
        ran.exit = 0;
    }
    let left = fs::read_dir(host.path("Windows/Temp"))?.count();
    ensure!(
        left == 0 && !host.path("oast-files").exists(),
        "files stay: {ran:?}"
    );
    Ok(ran)
}

fn new_host(test: &str) -> Result<Option<WindowsHost>> {
    let host = WindowsTools::find(test).map(|tools| WindowsHost::new(&tools, None, ""));
    host.transpose()
}

#[test]
fn a_failed_program_fails_its_step_unless_the_step_handles_it() -> Result<()> {
    let Some(host) = new_host("a_failed_program_fails_its_step_unless_the_step_handles_it")? else {
        return Ok(());
    };
    write_program(&host.path("fail.exe"), "exit 7")?;
    fs::write(host.path("restart.ps1"), "exit 3010")?;
    fs::write(host.path("inner.ps1"), "C:\\fail.exe")?;
    for (step, exit, output) in [
        (
            json!({"run": "'one'\nC:\\fail.exe\ntrue\n'two'"}),
            7,
            "one\n",
        ),
        (
            json!({"run": "function f { 1 | % { $x = C:\\fail.exe | Out-String } }\nf\ntrue"}),
            7,
            "",
        ),
        (json!({"run": "C:\\fail.exe --% a;b\ntrue"}), 7, ""),
        (
            json!({"run": "'a' | C:\\fail.exe | sh -c cat\ntrue"}),
            7,
            "",
        ),
        (
            json!({"run": "function f { if (C:\\fail.exe) { }; 'a' }\nf | sh -c cat | sh -c cat"}),
            0,
            "a\n",
        ),
        (
            json!({"run": "Invoke-Expression C:\\fail.exe\ntrue"}),
            7,
            "",
        ),
        (
            json!({"run": "C:\\fail.exe | sh -c cat\nexit $LASTEXITCODE"}),
            7,
            "",
        ),
        (
            json!({"run": "true | C:\\fail.exe\n\"$LASTEXITCODE\"\ntrue"}),
            0,
            "7\n",
        ),
        (json!({"run": "C:\\inner.ps1\ntrue"}), 7, ""),
        (json!({"run": "$a = 'C:\\inner.ps1'; . $a\ntrue"}), 7, ""),
        (json!({"run": "Get-Item C:\\none\n'two'"}), 1, ""),
        (json!({"run": "if ("}), 1, ""),
        (
            json!({"run": "C:\\restart.ps1\n'two'\nC:\\restart.ps1"}),
            0,
            "two\n",
        ),
        (
            json!({"run": {"command": "C:\\restart.ps1\n'two'", "exitCodes": [0]}}),
            3010,
            "",
        ),
        (
            json!({"run": {"command": "C:\\fail.exe\n'two'", "exitCodes": [0, 7]}}),
            0,
            "two\n",
        ),
        (
            json!({"run": "C:\\fail.exe\nif ($LASTEXITCODE -eq 7) { exit 0 }"}),
            0,
            "",
        ),
        (
            json!({"run": "if (C:\\fail.exe) { }\nGet-Item C:\\none -ErrorAction SilentlyContinue\n\
                           \"$(C:\\fail.exe){ a b }\"; Write-Output { a b }.ToString()\n\
                           try { C:\\fail.exe } catch { 'caught' }"}),
            0,
            "{ a b }\n a b \ncaught\n",
        ),
        (
            json!({"name": "of Packer", "run": "C:\\fail.exe\ntrue"}),
            0,
            "",
        ),
        (
            json!({"name": "of Packer", "run": "true\nC:\\fail.exe"}),
            7,
            "",
        ),
        (
            json!({"run": "C:\\fail.exe\ntrue\nif ($LASTEXITCODE) { throw }"}),
            7,
            "",
        ),
        (
            json!({"run": "C:\\fail.exe\nWrite-Output a\n\"$LASTEXITCODE\"\ntrue"}),
            0,
            "a\n7\n",
        ),
        (
            json!({"run": "function Show { $LASTEXITCODE }\nC:\\fail.exe; Show\ntrue"}),
            0,
            "7\n",
        ),
        (json!({"run": {"exec": ["C:/fail.exe"]}}), 7, ""),
        (json!({"run": {"exec": ["missing.exe"]}}), 1, ""),
    ] {
        let ran = run_step(&host, &json!([step]), &[])?;
        ensure!(
            (ran.exit, &*ran.stdout) == (exit, output),
            "{step}: {ran:?}"
        );
        ensure!(step.to_string().contains("'one'") == ran.stderr.contains("line 2: a program"));
    }
    let step = json!([{"run": "echo '%TEMP%' 50%\necho %ProgramFiles%\\a"}]);
    let ran = run_step(&host, &step, &[])?;
    let warning =
        "warning: line 2: PowerShell does not expand %ProgramFiles%: write $env:ProgramFiles\n";
    ensure!(ran.exit == 0 && ran.stderr == warning, "{ran:?}");
    Ok(())
}

#[test]
fn values_arrive_unchanged_and_scripts_run_in_any_encoding() -> Result<()> {
    let Some(host) = new_host("values_arrive_unchanged_and_scripts_run_in_any_encoding")? else {
        return Ok(());
    };
    let steps = json!([{"env": {"TITLE": AWKWARD}}, {"workdir": "C:/Program Files/[shop]"}, {
        "run": "[Console]::Write(\"$env:TITLE|$env:TOKEN|$PWD|é\")",
        "secrets": [{"name": "token", "env": "TOKEN"}],
    }]);
    let ran = run_step(&host, &steps, &[])?;
    let stdout = ran
        .stdout
        .replace("C:/Program Files/", r"C:\Program Files\");
    ensure!(
        stdout == format!(r"{AWKWARD}|sesame {AWKWARD}|C:\Program Files\[shop]|é"),
        "{ran:?}"
    );

    let exec = json!([{"run": {"exec": ["printf", "<%s>", AWKWARD, "", "DIR=a b\\"]}}]);
    let ran = run_step(&host, &exec, &[])?;
    ensure!(ran.stdout == format!(r"<{AWKWARD}><><DIR=a b\>"), "{ran:?}");

    let text = "param($First, $Title)\r\n[Console]::Write(\"ü|$Title|$First|\" + (Get-Content $PSScriptRoot\\beside.txt))\r\n";
    let marked = format!("\u{feff}{text}");
    let utf16 = |bytes: fn(u16) -> [u8; 2]| marked.encode_utf16().flat_map(bytes).collect();
    let step = json!([{"run": {"script": "ci/set up.ps1", "args": ["-Title", AWKWARD, "1.10"]}}]);
    for script in [
        text.into(),
        marked.clone().into_bytes(),
        utf16(u16::to_le_bytes),
        utf16(u16::to_be_bytes),
    ] {
        let ran = run_step(
            &host,
            &step,
            &[("ci/set up.ps1", &script), ("ci/beside.txt", b"here")],
        )?;
        ensure!(ran.stdout == format!("ü|{AWKWARD}|1.10|here"), "{ran:?}");
    }
    Ok(())
}

#[test]
fn cmd_stops_at_a_failed_line() -> Result<()> {
    let test = "cmd_stops_at_a_failed_line";
    let has_wine = need::have(need::program("wine"), "Wine, for its cmd.exe", test);
    let Some(host) = new_host(test)?.filter(|_| has_wine) else {
        return Ok(());
    };
    let lines = "cmd /c exit 3010\nif a==a (\n  echo one\n)\ncmd /c exit 7\necho two";
    let ran = run_step(
        &host,
        &json!([{"run": {"command": lines, "shell": "cmd.exe"}}]),
        &[],
    )?;
    ensure!((ran.exit, &*ran.stdout) == (7, "one\r\n"), "{ran:?}");
    let file: Vec<u8> = "\u{feff}echo %1"
        .encode_utf16()
        .flat_map(u16::to_le_bytes)
        .collect();
    let step = json!([{"run": {"script": "setup.cmd", "args": ["word"]}}]);
    let ran = run_step(&host, &step, &[("setup.cmd", &file)])?;
    ensure!((ran.exit, &*ran.stdout) == (0, "word\r\n"), "{ran:?}");
    Ok(())
}

#[test]
fn files_land_where_they_do_on_linux_and_checks_find_them() -> Result<()> {
    let Some(host) = new_host("files_land_where_they_do_on_linux_and_checks_find_them")? else {
        return Ok(());
    };
    let files: [(&str, &[u8]); 2] = [
        ("site/[id]/Ärger.html", AWKWARD.as_bytes()),
        ("site/.env", b"a"),
    ];
    for (from, to, lands) in [
        (
            "site",
            r"C:\Program Files\[shop]",
            "Program Files/[shop]/[id]/Ärger.html",
        ),
        ("./site/", "/inetpub", "inetpub/.env"),
        ("site/.env", "C:/one/", "one/.env"),
        ("site/.env", r"C:\inetpub\[id]", "inetpub/[id]/.env"),
        ("site/.env", "C:/new/name", "new/name"),
    ] {
        let ran = run_step(&host, &json!([{"copy": {"from": from, "to": to}}]), &files)?;
        ensure!(
            ran.exit == 0 && host.path(lands).is_file(),
            "{from} to {to}: {ran:?}"
        );
    }
    let page = r"C:\inetpub\[id]\Ärger.html";
    for (script, exit, error) in [
        (checks::file_script(page, Some(AWKWARD)), 0, ""),
        (
            checks::file_script(page, Some("today")),
            1,
            "does not contain the expected text\n",
        ),
        (
            checks::file_script("/inetpub/none", None),
            1,
            "does not exist\n",
        ),
        (checks::service_script("RdAgent.service"), 0, ""),
        (
            checks::service_script("W3SVC"),
            1,
            "there is no such service\n",
        ),
        (
            checks::command_script("false; true"),
            1,
            "line 1: a program ended with exit code 1\n",
        ),
    ] {
        let ran = host.run_text(&script, None, false)?;
        ensure!((ran.exit, &*ran.stderr) == (exit, error), "{ran:?}");
    }
    Ok(())
}
