//! `cargo xtask pictures`: regenerates the documentation's screenshots from the suite `stories`.

use std::fs;
use std::io::ErrorKind;

use anyhow::{Context, Result};

use crate::test;
use crate::workspace::CargoWorkspace;

/// The screens that the documentation shows, by their names in tests/tests/tools/stories.mjs.
const PICTURES: [&str; 7] = [
    "board", "release", "rollback", "instance", "run", "pipeline", "compare",
];

/// Runs the suite and copies its screenshots to `docs/pictures/`. Returns false if the suite failed.
pub fn run(workspace: &CargoWorkspace) -> Result<bool> {
    let shots = workspace.target.join("test-output/stories");
    // A skipped suite passes, and must not leave an earlier run's screenshots to copy.
    match fs::remove_dir_all(&shots) {
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(error.into()),
        _ => {}
    }
    if !test::run(workspace, &["stories"])? {
        return Ok(false);
    }
    let folder = workspace.root.join("docs/pictures");
    fs::create_dir_all(&folder)?;
    for name in PICTURES {
        let shot = shots.join(format!("{name}-1440-light.png"));
        fs::copy(&shot, folder.join(format!("{name}.png")))
            .with_context(|| format!("copy {}", shot.display()))?;
    }
    println!("pictures: wrote {} files to docs/pictures", PICTURES.len());
    Ok(true)
}
