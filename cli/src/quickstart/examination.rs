//! Reports every obstacle of this machine before quickstart creates anything.

use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use oast_daemon::clock::SystemClock;
use oast_daemon::config::process_env;
use oast_daemon::lock::DirLock;
use oast_sandbox::preflight::{self, PreflightFinding, PreflightOutcome, shell_word};
use oast_worker::config::ARCHIVE_ENV;

use super::QuickstartArgs;
use super::layout::QuickstartLayout;
use super::ui::DemoUi;
use crate::fail::CliError;
use crate::host::{check_data_owner, examine_host, ports, programs};

/// The entries of a data directory that show that quickstart has used it.
const TELLING_ENTRIES: [&str; 4] = ["cloud", "lock", "members", "workers"];
/// Its other entries.
const OTHER_ENTRIES: [&str; 9] = [
    "config",
    "incarnation",
    "incarnation.new",
    "logs",
    "repository",
    "secrets",
    "store",
    "tls",
    "tokens",
];

/// Refuses to delete a directory with anything that quickstart has not created.
pub(super) fn require_only_farm_data(data: &Path) -> anyhow::Result<()> {
    let is_farm = TELLING_ENTRIES.iter().any(|name| data.join(name).exists());
    for entry in data
        .read_dir()
        .with_context(|| format!("cannot read {}", data.display()))?
    {
        let name = entry?.file_name();
        let is_known = TELLING_ENTRIES
            .iter()
            .chain(&OTHER_ENTRIES)
            .any(|known| name == *known);
        // A killed examination leaves its folder.
        let is_own = (is_farm && is_known) || name.to_string_lossy().starts_with(".preflight-");
        if !is_own {
            let message = format!(
                "nothing was removed, because quickstart did not create {}",
                data.join(name).display()
            );
            return Err(CliError::failed(message)
                .hint("check --data-dir, or move your files out of it")
                .into());
        }
    }
    Ok(())
}

/// Refuses root's farm before anything in it is changed.
pub(super) fn require_own_data(exe: &Path, data: &Path) -> Result<(), CliError> {
    match check_data_owner(exe, data) {
        Some(finding) => Err(CliError::failed(finding.call).hint(finding.fix.unwrap_or_default())),
        None => Ok(()),
    }
}

/// Prints the limits of this machine, and fails if it cannot run the farm.
pub(super) async fn examine_start(
    args: &QuickstartArgs,
    exe: &Path,
    ui: &DemoUi,
) -> anyhow::Result<()> {
    let root = resolve_path(&args.data)?;
    // Overlay options are separated by commas and colons.
    if root.display().to_string().contains([',', ':', '\\', '"']) {
        bail!(
            "{} contains a character that overlay mounts do not allow: use another --data-dir",
            root.display()
        );
    }
    require_own_data(exe, &args.data)?;
    // A farm that is already running explains busy ports better than they do.
    if root.join("lock").exists() {
        DirLock::acquire(&root, "quickstart", &SystemClock)?;
    }
    let layout = QuickstartLayout::new(root, exe.to_owned(), args.port_base, args.cache);
    ports::check_ports(args.port_base)?;
    layout.check_permits(&args.permit)?;
    programs::require_programs()?;
    let waiting = ui.wait("checking this machine");
    let findings = examine_host(exe, &args.data, !args.no_demo).await?;
    drop(waiting);
    if !preflight::can_run_farm(&findings) {
        print_findings(ui, &findings, PreflightOutcome::Failed, "✖");
        bail!("this machine cannot run the farm; run `oast doctor` for details");
    }
    print_findings(ui, &findings, PreflightOutcome::Limited, "warning:");
    Ok(())
}

/// The canonical form of a path whose last parts need not exist.
fn resolve_path(path: &Path) -> std::io::Result<PathBuf> {
    let path = std::path::absolute(path)?;
    let resolve = |start: &Path| {
        Some(
            start
                .canonicalize()
                .ok()?
                .join(path.strip_prefix(start).ok()?),
        )
    };
    let resolved = path.ancestors().find_map(resolve);
    Ok(resolved.unwrap_or(path).components().collect())
}

fn print_findings(
    ui: &DemoUi,
    findings: &[PreflightFinding],
    outcome: PreflightOutcome,
    mark: &str,
) {
    for finding in findings.iter().filter(|finding| finding.outcome == outcome) {
        ui.print_line(format!("{mark} {}: {}", finding.name, finding.call));
        let Some(fix) = &finding.fix else { continue };
        let options = std::env::args_os().skip(2);
        let options = options.map(|option| option.to_string_lossy().into_owned());
        let fix = complete_fix(fix, outcome, options.collect(), &process_env);
        ui.print_line(format!("  fix: {}", fix.replace('\n', "\n  ")));
    }
}

/// Makes a fix that repeats this command under sudo start the same farm.
fn complete_fix(
    fix: &str,
    outcome: PreflightOutcome,
    mut options: Vec<String>,
    env: &dyn Fn(&str) -> Option<String>,
) -> String {
    let parts = fix.split_once("sudo -E ");
    let Some((lead, command)) = parts.filter(|_| fix.ends_with(" quickstart")) else {
        return fix.to_owned();
    };
    // Despite a limit, this start goes on to show the tour.
    if outcome == PreflightOutcome::Limited {
        options.retain(|option| !["--verbose", "--no-demo"].contains(&option.as_str()));
        options.push("--no-demo".to_owned());
    }
    let mut words = vec![format!("{lead}sudo -E")];
    // `-E` misses variables that were set only for this command. A login must not be printed.
    for name in ARCHIVE_ENV.map(|key| key.var) {
        let value = env(name).filter(|value| !value.contains('@'));
        words.extend(value.map(|value| format!("{name}={}", shell_word(&value))));
    }
    words.push(command.to_owned());
    words.extend(options.iter().map(|option| shell_word(option)));
    words.join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_sudo_command_keeps_options_and_package_sources_but_prints_no_login() {
        let env = |name: &str| match name {
            "OAST_WORKER_PUBLIC_ARCHIVES" => Some("false".to_owned()),
            "OAST_WORKER_MIRRORS" => Some("http://ana:secret@mirror.test".to_owned()),
            _ => None,
        };
        let options = || ["--verbose", "--data-dir", "a b"].map(str::to_owned).into();
        for (outcome, expected) in [
            (PreflightOutcome::Failed, "--verbose --data-dir 'a b'"),
            (PreflightOutcome::Limited, "--data-dir 'a b' --no-demo"),
        ] {
            assert_eq!(
                complete_fix("sudo -E /oast quickstart", outcome, options(), &env),
                format!("sudo -E OAST_WORKER_PUBLIC_ARCHIVES=false /oast quickstart {expected}")
            );
            assert_eq!(complete_fix("wait", outcome, options(), &env), "wait");
        }
    }
}
