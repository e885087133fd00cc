//! Every key of a pipeline either has its effect on Windows or is reported.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use oast_model::pipeline::file::pipeline_schema;
use oast_model::pipeline::{StepEnvironment, expand_app, parse_pipeline};
use oast_worker::windows::step::WindowsStep;

use super::BASE;

/// The parts of the schema that never reach a machine's system, or only that of a stage. The others
/// are in [`KEYS`], or are refused as a whole there.
const INDEPENDENT: &str = "Input GitTrigger CronTrigger Trigger BaseFile PackerBuild Installer AzureImage From \
    Mirror Packages Systemd Ansible PackerValue Packer BakeMachine OsDiskOptions PurchasePlan AzureBakeOptions \
    RegistryLogin Dockerfile Stage HttpCheck TcpCheck ScanTest GalleryOptions Publish CanaryStep Wave Strategy \
    HttpGate MetricGate LogAnalyticsGate CompareGate WebhookGate ApprovalGate WindowGate LogErrorsGate Gate \
    Rollout Concurrency Placement";

/// Each line has keys, the pipeline's parts that use them, and the result: a part of a step's script, a
/// message after `!`, or `-` if the worker applies them outside the steps' scripts.
const KEYS: &str = r#"
Step.run Run.command | steps: [{ run: dir }] | -OastCommand 'dir'
Step.name Step.always | steps: [{ run: dir, name: a, always: true }] | -
Step.secrets SecretUse.name SecretUse.env | steps: [{ run: dir, secrets: [{ name: a, env: A }] }] | -
Step.allowSecretsInImage | steps: [{ run: dir, secrets: [{ name: a, env: A }], allowSecretsInImage: true }] | -
SecretUse.file | steps: [{ run: dir, secrets: [{ name: a, file: a }] }] | !use `env`
Step.env | steps: [{ env: { A: b } }, { run: dir }] | Name = 'A'; Value = 'b'
Step.env | steps: [{ env: { 'Logging:Level': b } }, { run: dir }] | !reads `__` as `:`
Step.workdir | steps: [{ workdir: /a b }, { run: dir }] | -OastDirectory 'C:\a b'
Step.user | steps: [{ user: a }] | !steps run as SYSTEM
Step.packages | steps: [{ packages: [curl] }] | !Install-WindowsFeature
Step.systemd | steps: [{ systemd: { enable: [a.service] } }] | !`app.services`
Step.ansible | steps: [{ ansible: { playbook: a.yml } }] | !install Ansible in a `run` step
Run.script Run.args | steps: [{ run: { script: ci/a.bat, args: [b c] } }] | -OastCommandLine '"b c"' -OastShell 'cmd'
Run.exec | steps: [{ run: { exec: [msiexec, /qn] } }] | -OastProgram 'msiexec' -OastCommandLine '/qn'
Run.shell | steps: [{ run: { command: dir, shell: cmd.exe } }] | -OastShell 'cmd'
Run.shell | steps: [{ run: { command: dir, shell: /bin/bash } }] | !`shell` has no effect
Run.env | steps: [{ run: { command: dir, env: { A: b } } }] | Name = 'A'; Value = 'b'
Run.exitCodes | steps: [{ run: { command: dir, exitCodes: [0, 1] } }] | -OastExitCodes @(0, 1)
Run.timeout Run.retries Run.machine | steps: [{ run: { command: dir, timeout: 1m, retries: 1, machine: true } }] | -
Run.network | steps: [{ run: { command: dir, network: none } }] | !is ignored
Run.caches | steps: [{ run: { command: dir, caches: [/a] } }] | !remove `caches`
Step.copy Copy.from Copy.to | steps: [{ copy: { from: a/b, to: "C:/c d/" } }] | -To 'C:\c d\' -From 'C:\oast-files\a\b'
Copy.to | steps: [{ copy: { from: a, to: /app/con.txt } }] | !reserves for a device
Copy.to | steps: [{ copy: { from: a, to: '%ProgramFiles%\a' } }] | !is not expanded
Copy.to | steps: [{ copy: { from: a, to: %ProgramFiles%\a } }] | !starts with this character must be quoted
Copy.to | steps: [{ copy: { from: a, to: "C:\temp\new" } }] | !in single quotes
Copy.url Copy.sha256 | steps: [{ copy: { url: "https://a.example/b.msi?c", sha256: SHA, to: /a/ } }] | -From 'b.msi' -Url
Copy.stage Copy.exclude Bake.stages | stages: { a: { from: debian-12 } }, steps: [{ copy: { stage: a, from: /a, to: /a, exclude: [b] } }] | -
Bake.stages | stages: { a: { from: debian-12, steps: [{ workdir: 'C:\a' }] } }, steps: [{ copy: { stage: a, from: /a, to: /a } }] | !stage a runs on Linux
Copy.image Copy.channel | steps: [{ copy: { image: a, channel: b, from: /a, to: /a } }] | !from the repository
Copy.mode | steps: [{ copy: { from: a, to: /a, mode: "0600" } }] | !icacls
Copy.owner | steps: [{ copy: { from: a, to: /a, owner: b } }] | !icacls
Bake.env Bake.steps Bake.from | env: { A: b }, steps: [{ run: dir }] | Name = 'A'; Value = 'b'
Bake.machine Bake.azure Bake.arch Bake.disk Disk.size | machine: { spot: true }, azure: { tags: { a: b } }, arch: arm64, disk: { size: 200GiB } | -
Bake.packer Bake.registries | packer: { template: a.pkr.hcl }, registries: { a.example: { secret: a, user: b } } | -
Bake.engine | engine: disk | !only build Linux images
Bake.mirror | mirror: { url: "https://a.example" } | !only to the `disk` engine
Bake.sources | sources: [deb a b c] | !only to the `disk` engine
Bake.packages | packages: [curl] | !already built
Bake.ignoreKernelOperations | ignoreKernelOperations: [modules] | !has no effect
Disk.boot | disk: { boot: unified } | !has no effect
Disk.kernelArgs | disk: { kernelArgs: [a=1] } | !keeps its own boot loader
App.workdir App.needs App.services AppService.site | app: { WORKDIR, needs: [A], services: { a: { site: B } } } | Site = 'B'
App.workdir | app: { services: { a: { site: B } } } | !a `workdir` with a drive
AppService.site | app: { WORKDIR, services: { a: { site: “B” } } } | !not a valid site name
AppService.site | app: { WORKDIR, services: { a: { site: B }, b: { site: b } } } | !both use
AppService.command | app: { WORKDIR, services: { a: { command: "C:\temp\new.exe" } } } | !in single quotes
AppService.command | app: { WORKDIR, services: { a: { command: '%ProgramFiles%\a.exe' } } } | !start with a variable
AppService.command | app: { WORKDIR, services: { a: { command: b.exe && c.exe } } } | !no shell reads
AppService.command | app: { WORKDIR, services: { a: { command: b.exe 2>c.log } } } | !no shell reads
AppService.command | app: { WORKDIR, services: { a: { command: 'b.exe "c > d" e&f' } } } | Command = 'b.exe "c > d" e&f'
AppService.command | app: { WORKDIR, services: { a: { command: '"C:\a b\Start.PS1" c' } } } | !a script cannot be
AppService.command | app: { WORKDIR, services: { a: { command: start.bat } } } | !a script cannot be
AppService.command | app: { WORKDIR, services: { a: { command: Worker.dll } } } | !write `dotnet` before
AppService.command | app: { WORKDIR, services: { a: { command: b.exe&&c.exe } } } | !no shell reads
AppService.command | app: { WORKDIR, services: { a: { command: powershell -File b.ps1 } } } | !a script cannot be
AppService.command | app: { WORKDIR, services: { a: { command: '$env:ProgramFiles\b.exe' } } } | !start with a variable
AppService.command | app: { WORKDIR, services: { a: { command: 'C:\Program Files (x86)\b.exe -c' } } } | !ends at its first space
AppService.command | app: { WORKDIR, services: { a: { command: 'C:\b\host -c d.exe' } } } | Command = 'C:\b\host -c d.exe'
App.user | app: { WORKDIR, user: a, services: { a: { site: B } } } | !an account of its own
AppService.command | app: { WORKDIR, services: { a: { command: b.exe c } } } | Unit = 'app-a'; Command = 'b.exe c'
AppService.unit AppService.stopTimeout AppService.standby | app: { WORKDIR, services: { a: { unit: B.C, stopTimeout: 1m, standby: true } } } | Standby = $true; StopSeconds = 60; Unit = 'B.C'
AppService.stage AppService.args | stages: { a: { from: debian-12 } } } app: { WORKDIR, services: { a: { stage: a, args: [b] } } } | !containers are not supported
App.commands AppCommand.command AppCommand.timeout AppCommand.irreversible | app: { WORKDIR, commands: { a: { command: b, timeout: 1m, irreversible: true } } } | Name = 'a'; Text = 'b'
AppCommand.stage AppCommand.args | stages: { a: { from: debian-12 } } } app: { WORKDIR, commands: { a: { stage: a, args: [b] } } } | !containers are not supported
Test.static | test: [{ static: {} }] | !boot: { in: azure }
Test.scan | test: [{ scan: { image: a, channel: b, command: c } }] | !no SBOM
Test.boot BootTest.in | test: [{ boot: {} }] | !boot: { in: azure }
BootTest.secureBoot | test: [{ boot: { in: azure, secureBoot: true } }] | !image definition
BootTest.steps | test: [{ boot: { in: azure, steps: [{ run: dir }] } }] | !cannot have `steps`
BootTest.allowFailedUnits | test: [{ boot: { in: azure, allowFailedUnits: [a] } }] | !has no effect
BootTest.timeout BootTest.checks Check.http Check.tcp Check.closed Check.command Check.systemdUnit | test: [{ boot: { in: azure, timeout: 9m, checks: [{ http: { port: 80 } }, { tcp: { port: 1 } }, { closed: { port: 2 } }, { command: dir }, { systemdUnit: W3SVC }] } }] | -
Check.file FileCheck.path FileCheck.contains | test: [{ boot: { in: azure, checks: [{ file: { path: 'C:\a', contains: b } }] } }] | -
BootTest.settings BootTest.before TestSettings.env TestSettings.files | app: { WORKDIR, commands: { a: { command: b } } }, test: [{ boot: { in: azure, before: [a], settings: { env: { A: b }, files: { c: d } } } }] | -
"#;

/// The pipeline with these parts. Those of `bake` come first.
fn pipeline_with(parts: &str) -> String {
    let parts = parts.replace("WORKDIR", r"workdir: 'C:\a'");
    let parts = parts.replace("SHA", &"a".repeat(64));
    let (bake, rest) = match parts.split_once(" } app: ") {
        Some((bake, app)) => (bake.to_owned(), format!("app: {app}")),
        None if parts.starts_with("app:") || parts.starts_with("test:") => (String::new(), parts),
        None => (parts, String::new()),
    };
    format!(
        "{{ apiVersion: oast/v1, name: a, team: a, publish: {{ image: a, channel: a }}, \
         bake: {{ from: {BASE}, {bake} }}, {rest} }}"
    )
}

#[test]
fn every_key_has_its_effect_or_a_message_with_the_alternative() -> Result<()> {
    let mut listed = BTreeSet::new();
    for line in KEYS.trim().lines() {
        let columns = <[&str; 3]>::try_from(Vec::from_iter(line.split(" | ")));
        let [keys, parts, result] = columns.ok().context(line)?;
        listed.extend(keys.split(' ').map(str::to_owned));
        let parsed = parse_pipeline("oast.yaml", &pipeline_with(parts));
        let problems = format!("{:?}", parsed.problems);
        if let Some(message) = result.strip_prefix('!') {
            ensure!(problems.contains(message), "{line}: {problems}");
            continue;
        }
        ensure!(parsed.problems.is_empty(), "{line}: {problems}");
        let mut pipeline = parsed.value.context(line)?;
        expand_app(&mut pipeline);
        let bake = &pipeline.bake;
        let scripts = bake.steps.iter().enumerate().filter_map(|(index, step)| {
            let step = WindowsStep {
                action: &step.action,
                state: &StepEnvironment::at(bake, index),
                secrets: Vec::new(),
                is_from_template: false,
            };
            Some(step.script()?.text)
        });
        ensure!(
            result == "-" || String::from_iter(scripts).contains(result),
            "{line}"
        );
    }
    let schema = pipeline_schema();
    let mut all = BTreeSet::new();
    for (name, part) in schema["definitions"].as_object().context("definitions")? {
        if !INDEPENDENT.split_whitespace().any(|other| other == name) {
            let keys = part["properties"].as_object().into_iter().flatten();
            all.extend(keys.map(|(key, _)| format!("{name}.{key}")));
        }
    }
    ensure!(
        listed == all,
        "{:?}",
        Vec::from_iter(listed.symmetric_difference(&all))
    );
    Ok(())
}
