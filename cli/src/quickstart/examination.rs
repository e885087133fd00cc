//! Reports every obstacle of this machine before quickstart creates anything.

use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use oast_client::fail::CliError;
use oast_daemon::clock::SystemClock;
use oast_daemon::config::process_env;
use oast_daemon::lock::DirLock;
use oast_sandbox::preflight::{self, PreflightFinding, PreflightOutcome};

use super::QuickstartArgs;
use super::layout::QuickstartLayout;
use super::ui::DemoUi;
use crate::host::sudo_command::{AdvisedFarm, complete_fix};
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
        let fix = complete_fix(
            fix,
            outcome,
            AdvisedFarm::Planned(options.collect()),
            &process_env,
        );
        ui.print_line(format!("  fix: {}", fix.replace('\n', "\n  ")));
    }
}
