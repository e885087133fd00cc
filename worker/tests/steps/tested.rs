//! Images that are tried before they are published: in namespaces, behind firmware, by a scanner;
//! and a base that Packer makes.

use anyhow::{Result, ensure};
use oast_model::task::{AttemptOutcome, WorkOutput};
use oast_sandbox::cgroup;

use crate::bases::golden;
use crate::bench::{Bench, Given, contains};

/// Stands in for an agent of Azure. It would run before `ready.service`.
const AGENT: &str = "[Unit]\nBefore=ready.service\n[Service]\nType=oneshot\nExecStart=/bin/touch /run/agent\n[Install]\nRequiredBy=ready.service\n";

/// Two agents, a web server of systemd and a shell, and a unit that fails.
const UNITS: [(&str, &str); 6] = [
    ("units/walinuxagent.service", AGENT),
    ("units/cloud-final.service", AGENT),
    (
        "units/hello.socket",
        "[Socket]\nListenStream=8080\nAccept=yes\n[Install]\nWantedBy=sockets.target\n",
    ),
    (
        "units/hello@.service",
        "[Service]\nStandardInput=socket\nExecStart=/bin/sh -c 'sed -n /^.$$/q; printf \"HTTP/1.0 200 OK\\\\r\\\\n\\\\r\\\\nhello\"'\n",
    ),
    (
        "units/ready.service",
        "[Service]\nType=oneshot\nRemainAfterExit=yes\nExecStart=/bin/touch /run/ready\n[Install]\nWantedBy=multi-user.target\n",
    ),
    (
        "units/broken.service",
        "[Service]\nExecStart=/bin/sh -c 'echo the port is taken; exit 3'\n[Install]\nWantedBy=multi-user.target\n",
    ),
];

const STEPS: &str = "    - systemd: { install: [units/hello.socket, units/hello@.service, units/ready.service, units/broken.service, units/walinuxagent.service, units/cloud-final.service], enable: [hello.socket, ready.service, broken.service, walinuxagent.service, cloud-final.service] }\n";

const GOOD: &str = "allowFailedUnits: [broken.service], checks: [{ http: { port: 8080, contains: hello } }, { systemdUnit: ready.service }, { file: { path: /run/ready } }, { command: \"grep -q bookworm /etc/os-release && test ! -e /run/agent\" }, { tcp: { port: 8080 } }, { closed: { port: 22 } }]";

fn units(bench: &Bench) -> Result<()> {
    let mut files = UNITS.iter();
    files.try_for_each(|(path, text)| bench.file(path, text))
}

pub async fn an_image_that_does_not_do_what_it_should_is_found_out(bench: &Bench) -> Result<()> {
    let has_cgroups = cgroup::check_available().is_ok();
    if !oast_daemon::testing::have(has_cgroups, "a writable cgroup2 hierarchy", "a boot test") {
        return Ok(());
    }
    units(bench)?;
    let image = bench.bake(STEPS).await?.image()?;
    let test = format!("  - static: {{}}\n  - boot: {{ {GOOD} }}\n");
    let (outcome, log) = bench.test(&image, &test, Vec::new()).await?;
    let AttemptOutcome::Succeeded(output) = outcome else {
        anyhow::bail!("{outcome:?}\n{log}");
    };
    let WorkOutput::Tested(lines) = *output else {
        anyhow::bail!("{output:?}");
    };
    contains(&lines.join("\n"), &["static:", "all 6 checks passed"])?;
    println!("{log}");
    let wrong = [
        ("systemdUnit: broken.service", "the port is taken"),
        ("closed: { port: 8080 }", "the port is open"),
        ("command: \"echo not so; exit 7\"", "exit code 7: not so"),
    ];
    for (check, why) in wrong {
        let test = format!("  - boot: {{ timeout: 2m, checks: [{{ {check} }}] }}\n");
        let (outcome, log) = bench.test(&image, &test, Vec::new()).await?;
        let AttemptOutcome::Failed { reason, .. } = outcome else {
            anyhow::bail!("{check}: {outcome:?}\n{log}");
        };
        contains(&reason, &[why])?;
    }
    let test = "  - boot: {}\n";
    let (outcome, log) = bench.test(&image, test, Vec::new()).await?;
    let AttemptOutcome::Failed {
        reason, details, ..
    } = outcome
    else {
        anyhow::bail!("a unit that no check names may fail: {outcome:?}\n{log}");
    };
    contains(&reason, &["broken.service failed", "allowFailedUnits"])?;
    contains(&details.join("\n"), &["the port is taken"])?;
    Ok(())
}

pub async fn a_scanner_of_the_team_judges_what_an_image_is_made_of(bench: &Bench) -> Result<()> {
    let image = bench.bake("    - run: \"true\"\n").await?.image()?;
    let scan = |wanted: &str| {
        format!(
            "  - scan: {{ image: golden, channel: stable, command: \"grep -o '{wanted}' /run/scan/sbom.cdx.json | head -n 1 | grep .\" }}\n"
        )
    };
    let images = golden(3, image.clone())?.images;
    let (outcome, log) = bench
        .test(&image, &scan("pkg:deb/debian/bash"), images.clone())
        .await?;
    let AttemptOutcome::Succeeded(output) = outcome else {
        anyhow::bail!("{outcome:?}\n{log}");
    };
    let WorkOutput::Scanned(scans) = *output else {
        anyhow::bail!("{output:?}");
    };
    ensure!(
        scans.len() == 1 && scans[0].scanner == "golden:3",
        "{scans:?}"
    );
    let report = bench.farm.store.read_blob(scans[0].report, 1 << 20)?;
    ensure!(report == b"pkg:deb/debian/bash\n");
    let (outcome, log) = bench
        .test(&image, &scan("pkg:deb/debian/no-such"), images.clone())
        .await?;
    ensure!(
        matches!(outcome, AttemptOutcome::Failed { .. }),
        "{outcome:?}\n{log}"
    );
    let endless = "  - scan: { image: golden, channel: stable, command: sleep 600, timeout: 1s }\n";
    let (outcome, log) = bench.test(&image, endless, images).await?;
    ensure!(
        matches!(&outcome, AttemptOutcome::Failed { reason, .. } if reason.contains("than 1 s")),
        "{outcome:?}\n{log}"
    );
    let (outcome, _) = bench.test(&image, &scan("x"), Vec::new()).await?;
    let AttemptOutcome::Failed { reason, .. } = outcome else {
        anyhow::bail!("{outcome:?}");
    };
    contains(&reason, &["golden@stable", "publish it first"])
}

/// The disk that Packer leaves is one of ours, so that nothing has to be emulated for it.
pub async fn what_packer_leaves_is_a_base(bench: &Bench) -> Result<()> {
    let tools = bench.bake("    - packages: [packer]\n").await?.image()?;
    let raw = bench.farm.root.join("packer.raw");
    let disk = bench
        .bake("    - run: echo ours > /etc/mine\n")
        .await?
        .image()?;
    bench.farm.store.materialize(disk.disk, &raw)?;
    let packed = zstd::encode_all(std::fs::File::open(&raw)?, 1)?;
    std::fs::remove_file(&raw)?;
    bench.file("packer/base.raw.zst", packed)?;
    bench.file(
        "packer/web.json",
        r#"{ "variables": { "name": "" },
             "builders": [{ "type": "null", "communicator": "none" }],
             "provisioners": [{ "type": "shell-local", "inline": ["mkdir out", "cp base.raw.zst out/{{user `name`}}"] }] }"#,
    )?;
    let base = |name: &str| {
        format!(
            "{{ packer: {{ image: golden, channel: stable, template: packer/web.json, variables: {{ name: {name} }}, artifact: out/web }} }}"
        )
    };
    let look = "    - run: grep . /etc/mine > /seen\n";
    let done = bench
        .bake_from(&base("web"), look, golden(4, tools.clone())?)
        .await?;
    done.image()?;
    ensure!(done.text(1, "seen")? == "ours\n", "{}", done.log);
    contains(&done.log, &["null: Running local shell script"])?;
    ensure!(!done.log.contains(",ui,say,"), "{}", done.log);
    let done = bench
        .bake_from(&base("other"), look, golden(4, tools)?)
        .await?;
    contains(&done.failure()?, &["it produced no disk at out/web"])
}

pub async fn an_emulated_machine_starts_the_signed_disk_and_refuses_the_unified_one(
    bench: &Bench,
) -> Result<()> {
    let needed = [
        "/usr/bin/qemu-system-x86_64",
        "/usr/share/OVMF/OVMF_VARS_4M.ms.fd",
    ];
    for needed in needed {
        let there = std::path::Path::new(needed).exists();
        if !oast_daemon::testing::have(there, needed, "Secure Boot") {
            return Ok(());
        }
    }
    units(bench)?;
    let test = format!("  - boot: {{ secureBoot: true, timeout: 15m, {GOOD} }}\n");
    let signed = bench.bake(STEPS).await?.image()?;
    let (outcome, log) = bench.test(&signed, &test, Vec::new()).await?;
    println!("{log}");
    ensure!(
        matches!(outcome, AttemptOutcome::Succeeded(_)),
        "{outcome:?}\n{log}"
    );
    contains(&log, &["reports Secure Boot", "all 6 checks passed"])?;

    let text = format!(
        "apiVersion: oast/v1\nname: web\nteam: demo\ntriggers: [{{ git: {{}} }}]\nbake:\n  from: debian-12\n  disk: {{ boot: unified }}\n  steps:\n{STEPS}publish: {{ image: web, channel: candidate }}\n"
    );
    let unified = bench.bake_file(&text, Given::default()).await?.image()?;
    let (outcome, log) = bench.test(&unified, &test, Vec::new()).await?;
    let AttemptOutcome::Failed { reason, .. } = outcome else {
        anyhow::bail!("{outcome:?}\n{log}");
    };
    contains(&reason, &["Secure Boot refused to start it"])
}
