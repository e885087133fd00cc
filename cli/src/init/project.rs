//! Recognizes how a repository is built. Each module below makes the recipe for one kind.

mod dockerfile;
mod go;
mod java;
mod node;
mod php;
mod python;

use anyhow::bail;
use clap::ValueEnum as _;

use super::recipe::{AppRecipe, DebianRelease};
use super::repository::RepositoryFiles;

/// The kinds in the order in which they are tried. Node.js is last, because applications in other
/// languages often have a `package.json` for their assets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum ProjectKind {
    Dockerfile,
    Php,
    Maven,
    Gradle,
    Go,
    Python,
    Node,
}

impl ProjectKind {
    /// A repository of this kind has one of these files.
    fn markers(self) -> &'static [&'static str] {
        match self {
            ProjectKind::Dockerfile => &dockerfile::NAMES,
            ProjectKind::Php => &["composer.json", "public/index.php", "index.php"],
            ProjectKind::Maven => &["pom.xml"],
            ProjectKind::Gradle => &java::GRADLE_FILES,
            ProjectKind::Go => &["go.mod"],
            ProjectKind::Python => &python::MANIFESTS,
            ProjectKind::Node => &["package.json"],
        }
    }

    /// The recipe, or why the repository has no service of this kind.
    fn recipe(self, files: &RepositoryFiles, release: DebianRelease) -> Result<AppRecipe, String> {
        match self {
            ProjectKind::Dockerfile => dockerfile::recipe(files, || {
                let others = ProjectKind::value_variants().iter();
                let others = others.filter(|kind| **kind != self);
                let mut others = others.filter(|kind| files.first(kind.markers()).is_some());
                others.find_map(|kind| kind.recipe(files, release).ok()?.port)
            }),
            ProjectKind::Php => php::recipe(files, release),
            ProjectKind::Maven => java::maven(files, release),
            ProjectKind::Gradle => java::gradle(files, release),
            ProjectKind::Go => go::recipe(files, release),
            ProjectKind::Python => python::recipe(files, release),
            ProjectKind::Node => node::recipe(files, release),
        }
    }
}

/// The recipe of the chosen kind, or of the first that has a service, and what to tell the user.
pub(super) fn detect(
    files: &RepositoryFiles,
    release: DebianRelease,
    chosen: Option<ProjectKind>,
) -> anyhow::Result<(Option<AppRecipe>, Vec<String>)> {
    let (mut found, mut advice) = (None, Vec::new());
    for &kind in ProjectKind::value_variants() {
        if chosen.is_some_and(|chosen| chosen != kind) {
            continue;
        }
        let option = format!("`--project {}`", format!("{kind:?}").to_lowercase());
        let Some(marker) = files.first(kind.markers()) else {
            if chosen.is_some() {
                bail!("{option} needs {}", kind.markers().join(" or "));
            }
            continue;
        };
        if found.is_some() {
            advice.push(format!(
                "Note: {marker} was not used; {option} builds from it."
            ));
            continue;
        }
        match kind.recipe(files, release) {
            Ok(recipe) => {
                let port = recipe.port.map(|port| format!(" on port {port}"));
                advice.push(format!(
                    "Found {marker}, and a service{}.",
                    port.unwrap_or_default()
                ));
                advice.extend(recipe.notes.iter().map(|note| format!("Note: {note}.")));
                found = Some(recipe);
            }
            Err(reason) if chosen.is_some() => bail!("{reason}"),
            Err(reason) => advice.push(format!("Note: {marker} was not used: {reason}.")),
        }
    }
    Ok((found, advice))
}
