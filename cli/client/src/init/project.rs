//! Recognizes how a repository is built. Each module below makes the recipe for one kind.

mod dockerfile;
pub(super) mod dotnet;
mod go;
mod java;
mod node;
mod php;
mod python;
mod ruby;
mod site;

use anyhow::bail;
use clap::ValueEnum as _;

use super::recipe::{AppRecipe, DebianRelease, RecipeService};
use super::repository::RepositoryFiles;
use super::{pin, port};

/// The kinds in the order in which they are tried. Node.js is late, because applications in other
/// languages often have a `package.json` for their assets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum ProjectKind {
    Dockerfile,
    Php,
    Maven,
    Gradle,
    Go,
    Dotnet,
    Python,
    Ruby,
    Node,
    Site,
}

impl ProjectKind {
    /// A repository of this kind has one of these files.
    fn markers(self) -> &'static [&'static str] {
        match self {
            ProjectKind::Dockerfile => &dockerfile::NAMES,
            ProjectKind::Php => &php::MARKERS,
            ProjectKind::Maven => &["pom.xml"],
            ProjectKind::Gradle => &java::GRADLE_FILES,
            ProjectKind::Go => &["go.mod"],
            ProjectKind::Python => &python::MANIFESTS,
            ProjectKind::Node => &["package.json"],
            ProjectKind::Dotnet => &["*.csproj", "*.fsproj", "*.sln", "*.slnx"],
            ProjectKind::Ruby => &["Gemfile"],
            ProjectKind::Site => &site::PAGES,
        }
    }

    /// Why a project of this kind can need a registry image, after the name of the base.
    fn lack(self, release: DebianRelease) -> String {
        let (tool, requirement) = match self {
            ProjectKind::Go => (release.pick("Go 1.19", "Go 1.24"), "go.mod"),
            ProjectKind::Maven => (release.pick("Java 17", "Java 21"), "pom.xml"),
            ProjectKind::Python => (
                release.pick("Python 3.11", "Python 3.13"),
                "the project or a dependency",
            ),
            ProjectKind::Node => (
                release.pick("Node.js 18", "Node.js 20"),
                "the project or a dependency",
            ),
            ProjectKind::Gradle => return "has no suitable version of Gradle or Java".to_owned(),
            ProjectKind::Ruby => (release.pick("Ruby 3.1", "Ruby 3.3"), "the project"),
            ProjectKind::Dotnet => return "has no .NET".to_owned(),
            ProjectKind::Dockerfile | ProjectKind::Php | ProjectKind::Site => {
                return "lacks the required tools".to_owned();
            }
        };
        format!("has {tool}, but {requirement} requires a different version")
    }

    /// The recipe, or why the repository has no service of this kind.
    fn recipe(self, files: &RepositoryFiles, release: DebianRelease) -> Result<AppRecipe, String> {
        match self {
            ProjectKind::Dockerfile => dockerfile::dockerfile_recipe(files, || {
                let others = ProjectKind::value_variants().iter();
                let others = others.filter(|kind| ![self, ProjectKind::Site].contains(kind));
                let mut others = others.filter(|kind| files.first_match(kind.markers()).is_some());
                others.find_map(|kind| kind.recipe(files, release).ok()?.port)
            }),
            ProjectKind::Php => php::php_recipe(files, release),
            ProjectKind::Maven => java::maven_recipe(files, release),
            ProjectKind::Gradle => java::gradle_recipe(files, release),
            ProjectKind::Go => go::go_recipe(files, release),
            ProjectKind::Python => python::python_recipe(files, release),
            ProjectKind::Node => node::node_recipe(files, release),
            ProjectKind::Dotnet => dotnet::dotnet_recipe(files),
            ProjectKind::Ruby => ruby::ruby_recipe(files, release),
            ProjectKind::Site => Ok(site::site_recipe(files)),
        }
    }
}

/// The base if the user names none. PHP is the only language that never comes from a registry.
pub(super) fn default_release(files: &RepositoryFiles) -> DebianRelease {
    let mut releases = DebianRelease::value_variants().iter().copied();
    let suitable = releases.find(|release| php::has_required_version(files, *release));
    suitable.unwrap_or(DebianRelease::Debian12)
}

/// The recipe of the chosen kind, or of the first that has a service, and what to tell the user.
pub(super) fn detect_recipe(
    files: &RepositoryFiles,
    release: DebianRelease,
    chosen: Option<ProjectKind>,
) -> anyhow::Result<(Option<AppRecipe>, Vec<String>)> {
    let (mut detected_recipe, mut advice) = (None, Vec::new());
    for &kind in ProjectKind::value_variants() {
        if chosen.is_some_and(|chosen| chosen != kind) {
            continue;
        }
        let option = format!("`--project {}`", format!("{kind:?}").to_lowercase());
        let Some(marker) = files.first_match(kind.markers()) else {
            if chosen.is_some() {
                bail!("{option} requires {}", kind.markers().join(" or "));
            }
            continue;
        };
        if kind == ProjectKind::Site && chosen.is_none() {
            if detected_recipe.is_some() {
                continue;
            }
            if let Some(source) = site::source_file(files) {
                advice.push(format!(
                    "Note: {marker} was not used, because {} suggests a build or a server. To \
                     publish the files as they are, pass {option}.",
                    source.escape_debug()
                ));
                continue;
            }
        }
        if detected_recipe.is_some() {
            advice.push(format!(
                "Note: {marker} was not used; to build from it, pass {option}."
            ));
            continue;
        }
        match kind.recipe(files, release) {
            Ok(mut recipe) => {
                choose_health_check(files, &mut recipe);
                note_database_steps(files, &mut recipe);
                let port = recipe.port.map(|port| format!(" on port {port}"));
                advice.push(format!(
                    "Found {marker} and a service{}.",
                    port.unwrap_or_default()
                ));
                advice.extend(registry_note(kind, &recipe, release));
                advice.extend(recipe.notes.iter().map(|note| format!("Note: {note}.")));
                detected_recipe = Some(recipe);
            }
            Err(reason) if chosen.is_some() => bail!("{reason}"),
            Err(reason) => advice.push(format!("Note: {marker} was not used: {reason}.")),
        }
    }
    if detected_recipe.is_none() {
        if advice.is_empty() {
            advice.push(
                "Note: no Dockerfile, index.html or PHP, Java, Go, .NET, Python, Ruby or Node.js \
                 project was found in this directory."
                    .to_owned(),
            );
        }
        advice.extend(projects_below(files));
    }
    advice.extend(dockerfile::other_names_note(files));
    Ok((detected_recipe, advice))
}

/// Says why a recipe takes images from a registry, if it does.
fn registry_note(kind: ProjectKind, recipe: &AppRecipe, release: DebianRelease) -> Option<String> {
    // Any kind of project may need Node.js for its assets.
    let images = recipe.registry_images().into_iter();
    let (node, own): (Vec<&str>, Vec<&str>) = images.partition(|image| image.starts_with("node:"));
    let used = [(kind, own), (ProjectKind::Node, node)].into_iter();
    let reasons = used.filter(|(_, images)| !images.is_empty());
    let reasons = reasons.map(|(kind, images)| {
        let (lack, images) = (kind.lack(release), images.join(" and "));
        format!("{} {lack}, so the pipeline uses {images}. ", release.name())
    });
    let reasons: String = reasons.collect();
    (!reasons.is_empty())
        .then(|| format!("Note: {reasons}Workers must be able to reach the registry or a mirror."))
}

pub(super) const MIGRATIONS_NOTE: &str = "migrations do not run until the fleet has a database and \
    `hooks`, as its commented lines show; without them, pages can fail although the health check passes";

/// Says what a service with a database still needs.
fn note_database_steps(files: &RepositoryFiles, recipe: &mut AppRecipe) {
    let migrates = |service: &RecipeService| match service {
        RecipeService::Command(command) => command.contains("migrat"),
        RecipeService::Unit(_) | RecipeService::Entrypoint => false,
    };
    if recipe.migrate.is_some() && !recipe.services.values().any(migrates) {
        recipe.notes.push(MIGRATIONS_NOTE.to_owned());
    }
    let manifests = [
        "go.mod",
        "package.json",
        "Gemfile",
        "pom.xml",
        ".env.example",
    ];
    let manifests = files.existing(&manifests).into_iter().map(str::to_owned);
    let mut paths = manifests.chain(files.sources(&["settings.py", ".csproj"]));
    let names_sqlite = |path: &String| {
        let text = files.text(path).to_lowercase();
        pin::lines_without_comments(&text).any(|line| line.contains("sqlite"))
    };
    if let Some(path) = paths.find(names_sqlite) {
        recipe.notes.push(format!(
            "{} names SQLite, but each version runs on new instances, without the files that the \
             old ones wrote; keep your data in a database server",
            path.escape_debug()
        ));
    }
}

/// Leaves out the HTTP check where it could never pass, and says so.
fn choose_health_check(files: &RepositoryFiles, recipe: &mut AppRecipe) {
    let Some(port) = recipe.port else { return };
    if port::is_not_for_http(port) || (port != 80 && port::serves_other_protocol(files)) {
        recipe
            .no_http_check
            .get_or_insert("the service does not appear to speak plain HTTP");
    }
    let note = |why: &str| format!("{why}, so the fleet has no `health.http`");
    recipe.notes.extend(recipe.no_http_check.map(note));
}

/// A note that names the projects in subdirectories, each with the file that shows it.
fn projects_below(files: &RepositoryFiles) -> Option<String> {
    const SHOWN: usize = 8;
    let kinds = ProjectKind::value_variants().iter();
    let markers: Vec<&str> = kinds.flat_map(|kind| kind.markers()).copied().collect();
    let (mut directories, mut projects) = (Vec::<String>::new(), Vec::new());
    let endings: Vec<&str> = markers
        .iter()
        .map(|name| name.trim_start_matches('*'))
        .collect();
    for path in files.sources(&endings) {
        let Some((directory, _)) = path.rsplit_once('/') else {
            continue;
        };
        let directory = format!("{directory}/");
        if directories.iter().any(|known| directory.starts_with(known)) {
            continue;
        }
        if let Some(marker) = files.subdirectory(&directory).first_match(&markers) {
            projects.push(format!("{}{marker}", directory.escape_debug()));
            directories.push(directory);
        }
    }
    let more = if projects.len() > SHOWN {
        " and more"
    } else {
        ""
    };
    projects.truncate(SHOWN);
    (!projects.is_empty()).then(|| {
        format!(
            "Note: found projects in subdirectories: {}{more}. Run `oast init` in one of them.",
            projects.join(", ")
        )
    })
}
