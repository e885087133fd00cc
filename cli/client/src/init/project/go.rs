//! A Go module becomes one program.

use super::node;
use crate::init::procfile::ProcfileEntries;
use crate::init::recipe::{AppRecipe, DebianRelease, RecipeStage, shell_word};
use crate::init::repository::RepositoryFiles;
use crate::init::{port, requirement};

/// Usual names of a server's package, among several programs.
const SERVER_NAMES: [&str; 4] = ["server", "web", "api", "app"];
/// Usual names of the directory that a front end's build writes.
const OUTPUT_NAMES: [&str; 2] = ["build", "dist"];

pub(super) fn go_recipe(
    files: &RepositoryFiles,
    release: DebianRelease,
) -> Result<AppRecipe, String> {
    let mut sources = files.sources(&[".go"]);
    sources.retain(|path| !path.ends_with("_test.go"));
    let package = main_package(files, &sources).ok_or("the module has no `package main`")?;
    let module = files.text("go.mod");
    let lines = module.lines().filter_map(|line| line.split("//").next());
    let module = lines.collect::<Vec<&str>>().join("\n");
    let required_version = module.lines().find_map(|line| line.strip_prefix("go "));
    let required_version = requirement::version_numbers(required_version.unwrap_or_default());
    let minor = required_version
        .get(1)
        .filter(|minor| **minor > release.pick(19, 24));
    let needs_c = module.contains("github.com/mattn/go-sqlite3")
        || (sources.iter()).any(|path| files.text(path).contains("\nimport \"C\""));

    // A program that links the C library needs one that is not newer than the image's.
    let variant = if needs_c { "-bookworm" } else { "" };
    let image = minor.map(|minor| format!("golang:1.{minor}{variant}"));
    let tools = ["golang-go", "gcc", "libc6-dev"];
    let mut build = RecipeStage::with_tools(image, if needs_c { &tools } else { &tools[..1] });
    build.step(format!(
        "env: {{ CGO_ENABLED: \"{}\", GOMODCACHE: /root/.cache/modules }}",
        u8::from(needs_c)
    ));
    build.step("workdir: /app");
    let mut recipe = AppRecipe::default();
    let assets = embedded_package(files, &sources);
    match assets.and_then(|folder| node::assets_stage(files, &folder, None, release)) {
        Some(assets) => {
            recipe.stages.push((node::ASSETS, assets));
            build.step(format!(
                "copy: {{ stage: {}, from: /app, to: /app, exclude: [\"**/node_modules\"] }}",
                node::ASSETS
            ));
        }
        None => build.copy_source(&[], None),
    }
    let target = shell_word(format!("./{package}").trim_end_matches('/'));
    let command = format!("go build -o /out/server {target}");
    build.run(&command, Some("/root/.cache"));

    recipe.stages.push(("build", build));
    recipe.runtime.add_user();
    recipe.runtime.copy_source(&["**/*.go"], Some("app"));
    let copy = "copy: { stage: build, from: /out/server, to: /usr/local/bin/server }";
    recipe.runtime.step(copy);
    recipe.serve("web", "server".to_owned());
    sources.sort_by_key(|path| folder_of(path) != package);
    recipe.listen_on(port::in_files(files, &sources).unwrap_or(8080));
    ProcfileEntries::read(files).note_unused(&mut recipe);
    Ok(recipe)
}

/// The directory of the Node.js package whose output a `go:embed` names, with a final slash. That
/// output is absent from the repository, or is a placeholder without a page.
fn embedded_package(files: &RepositoryFiles, sources: &[String]) -> Option<String> {
    sources.iter().find_map(|source| {
        let text = files.text(source);
        let directives = text
            .lines()
            .filter_map(|line| line.strip_prefix("//go:embed "));
        let mut patterns = directives.flat_map(str::split_whitespace);
        patterns.find_map(|pattern| {
            let pattern = pattern.trim_matches(['"', '`']).trim_start_matches("all:");
            let literal = pattern.split('*').next()?.trim_end_matches('/');
            let path = format!("{}/{literal}", folder_of(source));
            let path = path.trim_start_matches('/');
            let is_output = path.split('/').any(|name| OUTPUT_NAMES.contains(&name));
            if files.has(path) && (!is_output || files.has(&format!("{path}/index.html"))) {
                return None;
            }
            let above = path.rmatch_indices('/').map(|(at, _)| &path[..=at]);
            let mut folders = above.chain([""]);
            let package = folders.find(|folder| files.has(&format!("{folder}package.json")));
            package.map(str::to_owned)
        })
    })
}

fn folder_of(path: &str) -> &str {
    path.rsplit_once('/').map_or("", |(folder, _)| folder)
}

/// The directory of the program that is most likely the server.
fn main_package(files: &RepositoryFiles, sources: &[String]) -> Option<String> {
    let programs = sources.iter().filter_map(|path| {
        let text = files.text(path);
        let has_line = |start: &str| text.lines().any(|line| line.starts_with(start));
        let is_program =
            has_line("package main") && has_line("func main(") && !has_line("//go:build ignore");
        let folder = folder_of(path);
        let is_named = SERVER_NAMES.iter().any(|name| folder.ends_with(name));
        let rank = (!folder.is_empty(), !is_named, !text.contains("Listen"));
        is_program.then_some((rank, folder))
    });
    let best = programs.min_by_key(|(rank, _)| *rank);
    best.map(|(_, folder)| folder.to_owned())
}
