//! What is in the user's way is named at once, with a fix that works.

use anyhow::{Result, ensure};

use super::ReadmeText;
use super::host::{AptSources, BRIEF_START, CLEAN, UserHost, advised_command, expect_texts};

const TOUR: &str = "target/debug/oast quickstart --exit";
const DOCTOR: &str = "target/debug/oast doctor";
/// Occupies the port that is appended, until the unit `listener.socket` stops.
const LISTEN: &str = "systemd-run --unit listener --socket-property ListenStream=127.0.0.1:";

pub(super) fn missing_programs_are_installed_on_request(host: &UserHost) -> Result<()> {
    host.as_root("dpkg --purge uidmap")?;
    host.use_sources(AptSources::Absent)?;
    for command in [TOUR, DOCTOR] {
        host.fails(command, &["sudo dnf install shadow-utils"])?;
    }
    host.use_sources(AptSources::Own)?;
    let answering = |answer: &str| {
        format!("printf '{answer}\\n{answer}\\n' | script -qec '{BRIEF_START}' /dev/null")
    };
    host.with_sudo(|| {
        host.fails(
            &answering("n"),
            &["apt install uidmap`?", "missing: uidmap"],
        )?;
        host.as_user("test ! -e .oast")?;
        expect_texts(
            &host.as_user(&answering("y"))?,
            &["Setting up uidmap", "The farm is empty"],
        )
    })?;
    host.as_user(&format!("{CLEAN}; rm -r .oast ~/.config/oast"))
        .map(drop)
}

pub(super) fn each_obstacle_is_named_and_nothing_is_created(host: &UserHost) -> Result<()> {
    host.use_sources(AptSources::Absent)?;
    host.as_root("mkdir /srv/small /srv/roots; mount -t tmpfs -o size=8m tmpfs /srv/small")?;
    // Nothing listens at this proxy.
    let offline = "http_proxy=http://127.0.0.1:1 https_proxy=http://127.0.0.1:1";
    for command in [TOUR, DOCTOR] {
        host.fails(
            &format!("{offline} {command}"),
            &["package archive", "fix: "],
        )?;
        let in_folder = |folder: &str| format!("{command} --data-dir /srv/{folder}");
        host.fails(&in_folder("small/a/b"), &["MiB are free", "--data-dir"])?;
        host.fails(&in_folder("roots"), &["Permission denied", "--data-dir"])?;
    }

    host.as_root(&format!("{LISTEN}8080 true"))?;
    let busy = ["port 8080", "--port-base"];
    host.fails(TOUR, &busy)?;
    expect_texts(&host.as_user(DOCTOR)?, &busy)?;
    host.as_root("systemctl stop listener.socket; sed -i /^ana:/d /etc/subuid /etc/subgid")?;
    let output = host.fails(TOUR, &["subordinate ids"])?;
    host.with_sudo(|| host.as_user(advised_command(&output)))?;

    expect_texts(
        &host.as_user(DOCTOR)?,
        &["This machine can run a farm. To start"],
    )?;
    let files = host.as_user("ls -A; find /srv/small /srv/roots -mindepth 1")?;
    ensure!(files == "target\n", "{files}");
    Ok(())
}

/// Adds a fleet whose port is taken, whose secret and hook do not exist, and that takes no uploads.
pub(super) fn a_fleets_obstacles_are_named_before_the_bake(
    host: &UserHost,
    readme: &ReadmeText,
) -> Result<()> {
    let apply = |port: u16| {
        let fleet = format!(
            "{{ apiVersion: oast/v1, kind: Fleet, name: live, spec: {{ team: demo, provider: local,
            sets: [{{ name: a, count: 1 }}], listen: \"127.0.0.1:{port}\", serve: {{ port: 80 }},
            channel: {{ image: app, channel: stable }}, hooks: {{ before: [migrate] }},
            settings: {{ env: {{ KEY: {{ secret: api-key }} }} }},
            rollout: {{ after: {{ fleet: app-staging, for: 1m }} }} }} }}"
        );
        readme.in_repository(host, &format!("echo '{fleet}' | oast apply -f - --yes"))
    };
    host.as_root(&format!("{LISTEN}8090 true"))?;
    let busy = "cannot listen on 127.0.0.1:8090";
    expect_texts(&apply(8090)?, &["warning: fleet `live`", busy])?;
    expect_texts(&readme.in_repository(host, "oast doctor")?, &[busy])?;

    // The step keeps the run in its bake.
    let run = r"sed -i -e 's/fleet: app-staging/fleet: live/' -e 's/^  steps:$/&\n    - run: sleep 900/' oast.yaml
        oast run --detach -o name 2> /dev/null; git checkout -q oast.yaml";
    let run = readme.in_repository(host, run)?;
    let run = run.trim();
    host.wait_for(&format!(
        "target/debug/oast run show {run} | grep -E 'baking|failed'"
    ))?;
    let expected = ["api-key", "migrate", "built from uploaded files", busy];
    // Two of the members are followers.
    let members = (7443..7446)
        .map(|port| format!("OAST_TOKEN=$TOKEN oast run show {run} --addr 127.0.0.1:{port}"));
    for command in members.chain(["oast status".to_owned()]) {
        expect_texts(&readme.in_repository(host, &command)?, &expected)?;
    }

    let corrected = apply(8091)?;
    ensure!(!corrected.contains("warning: fleet"), "{corrected}");
    host.as_root("systemctl stop listener.socket")?;
    readme
        .in_repository(
            host,
            &format!("oast cancel {run}; oast resource delete fleet live --yes"),
        )
        .map(drop)
}
