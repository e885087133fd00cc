//! The commands and files of a released version keep working after its team was renamed.

use std::fs;

use anyhow::{Result, ensure};

use super::{FLEET, IMAGE, SECRET, TEAM, repository};
use crate::cli::Cli;
use crate::farm::{Farm, START};
use crate::git::Copy;
use crate::wait::{seen, until};

/// The team's new name.
const NEW_NAME: &str = "storefront";

/// Renames the team of an idle farm. `old` then runs the commands of a user who still has the former
/// name in scripts, files and URLs.
///
/// # Errors
/// One of them fails or misses an object, or an instance was replaced.
pub async fn rename(farm: &Farm, old: &Cli) -> Result<()> {
    let old = old.clone().env("OAST_TEAM", TEAM);
    let files = [
        old.good(&["resource", "show", "fleet", FLEET])?,
        repository(),
    ];
    let before = replacements(farm).await?;
    let cli = farm.cli();
    cli.good(&["team", "rename", TEAM, NEW_NAME, "--yes"])?;

    let file = farm.folder().join("old-resource.yaml");
    for text in files {
        ensure!(text.contains(&format!("team: {TEAM}")), "{text}");
        fs::write(&file, text)?;
        old.good(&["apply", "-f", &file.to_string_lossy(), "--yes"])?;
    }
    let (secret, value) = SECRET;
    let typed = old.clone().typed(value);
    typed.good(&["secret", "set", secret, "--team", TEAM])?;
    for (words, part) in [
        (&["run", "list", "--team", TEAM][..], "succeeded"),
        (&["secret", "list", "--team", TEAM], secret),
        (&["image", "list"], IMAGE),
        (&["fleet", "list"], FLEET),
        (&["rollout", "status", FLEET], "succeeded"),
        (&["resource", "show", "fleet", FLEET], NEW_NAME),
    ] {
        let shown = old.good(words)?;
        ensure!(shown.contains(part), "`oast {}`: {shown}", words.join(" "));
    }
    Copy::new()?.pull(farm, 1, IMAGE)?;
    let after = replacements(farm).await?;
    ensure!(after == before, "{before:?}, then {after:?}");
    Ok(())
}

/// How often each instance has been replaced.
async fn replacements(farm: &Farm) -> Result<Vec<(String, u32)>> {
    until("the fleet is observed", START, async || {
        let fleet = farm.fleet(FLEET).await?;
        let counts = fleet
            .instances
            .iter()
            .map(|one| (one.name.clone(), one.replaced));
        Ok(seen(
            (!fleet.instances.is_empty()).then(|| counts.collect()),
            format!("{fleet:?}"),
        ))
    })
    .await
}
