//! An ASP.NET Core project is published with Microsoft's SDK image, and runs in its runtime image.

use crate::init::procfile::ProcfileEntries;
use crate::init::recipe::{AppRecipe, RecipeStage, shell_word};
use crate::init::repository::RepositoryFiles;
use crate::init::{pin, requirement};

const IMAGES: &str = "mcr.microsoft.com/dotnet";
const PORT: u16 = 8080;

/// The web project of a repository, with the stage that publishes it to /out.
pub(in crate::init) struct PublishedProject {
    pub(in crate::init) build: RecipeStage,
    /// The version of .NET that it needs.
    pub(in crate::init) version: [u32; 2],
    /// The name of its assembly.
    name: String,
    /// What the user should check.
    pub(in crate::init) notes: Vec<String>,
}

impl PublishedProject {
    pub(in crate::init) fn find(
        files: &RepositoryFiles,
        is_for_windows: bool,
    ) -> Result<PublishedProject, String> {
        let mut projects = files.sources(&[".csproj", ".fsproj"]);
        projects.retain(|path| {
            let text = files.text(path);
            text.contains("Microsoft.NET.Sdk.Web\"") && !text.contains("Microsoft.NET.Test.Sdk")
        });
        // A solution's site comes before the APIs that it calls.
        projects.sort_by_key(|path| {
            let folder = path.rsplit_once('/').map_or("", |(folder, _)| folder);
            let pages = ["Pages", "Views", "Components"];
            files.subdirectory(folder).first(&pages).is_none()
        });
        let (project, others) = projects
            .split_first()
            .ok_or("no project uses Microsoft.NET.Sdk.Web")?;
        let settings = project_settings(files, project);
        let frameworks = xml_value(&settings, "TargetFramework")
            .or_else(|| xml_value(&settings, "TargetFrameworks"));
        let frameworks = frameworks.unwrap_or_default().split(';').map(str::trim);
        let frameworks = frameworks
            .filter(|name| {
                name.split_once('-')
                    .is_none_or(|(_, system)| is_for_windows && system.starts_with("windows"))
            })
            .filter_map(|name| {
                let version = name
                    .split('-')
                    .next()?
                    .trim_start_matches(char::is_alphabetic);
                let numbers = requirement::version_numbers(version);
                Some((<[u32; 2]>::try_from(numbers).ok()?, name))
            });
        let (version, framework) = frameworks.max().ok_or_else(|| {
            format!(
                "{} has no TargetFramework that Linux can build, such as net8.0",
                project.escape_debug()
            )
        })?;

        let mut build = RecipeStage::with_tools(
            Some(format!("{IMAGES}/sdk:{}", sdk_tag(files, version))),
            &[],
        );
        build.step("env: { DOTNET_CLI_TELEMETRY_OPTOUT: \"1\" }");
        build.step("workdir: /app");
        build.copy_source(&[], None);
        // A compiler server would outlive the step.
        // On Windows, web.config must start `dotnet`, and not a program for Linux.
        let target = match (is_for_windows, framework.contains('-')) {
            (true, true) => " -p:UseAppHost=false -p:EnableWindowsTargeting=true",
            (true, false) => " -p:UseAppHost=false",
            (false, _) => "",
        };
        let publish = format!(
            "dotnet publish {} -c Release -f {} -o /out -p:UseSharedCompilation=false -nodeReuse:false{target}",
            shell_word(project),
            shell_word(framework)
        );
        build.run(&publish, Some("/root/.nuget/packages"));

        let file = project.rsplit('/').next().unwrap_or_default();
        let name = xml_value(&settings, "AssemblyName").filter(|name| !name.contains('$'));
        let name = name.unwrap_or(&file[..file.len() - ".csproj".len()]);
        let mut notes = Vec::new();
        notes.push(format!(
            "the service has only the files that {} publishes",
            project.escape_debug()
        ));
        let configuration = format!("{}appsettings.json", &project[..project.len() - file.len()]);
        if files
            .text(&configuration)
            .to_lowercase()
            .contains("(localdb)")
        {
            notes.push(format!(
            "{} connects to LocalDB, which runs only on a Windows desktop; name another server in the \
             fleet's `settings`, as ConnectionStrings__NAME",
            configuration.escape_debug()
        ));
        }
        notes.extend(
        others
            .iter()
            .map(|path| format!("the web project {} is not deployed; to deploy it instead, put its names into `dotnet publish` and `command`", path.escape_debug())),
    );
        Ok(PublishedProject {
            build,
            version,
            name: name.to_owned(),
            notes,
        })
    }
}

pub(super) fn dotnet_recipe(files: &RepositoryFiles) -> Result<AppRecipe, String> {
    let PublishedProject {
        build,
        version,
        name,
        notes,
    } = PublishedProject::find(files, false)?;
    let [major, minor] = version;
    let mut runtime =
        RecipeStage::with_tools(Some(format!("{IMAGES}/aspnet:{major}.{minor}")), &[]);
    // The images have the user from version 8 on.
    if major < 8 {
        runtime.add_user();
    } else {
        runtime.run("install -d -o app /app", None);
    }
    runtime.step("copy: { stage: build, from: /out, to: /app, owner: app }");
    let mut recipe = AppRecipe {
        stages: vec![("build", build)],
        runtime,
        ..AppRecipe::default()
    };
    // Unlike the variable, the argument also overrides `Urls` in appsettings.json.
    let urls = format!("http://0.0.0.0:{PORT}");
    recipe
        .runtime
        .step(format!("env: {{ ASPNETCORE_URLS: \"{urls}\" }}"));
    recipe.serve(
        "web",
        format!("dotnet {}.dll --urls {urls}", shell_word(&name)),
    );
    recipe.listen_on(PORT);
    recipe.notes.extend(notes);
    ProcfileEntries::read(files).note_unused(&mut recipe);
    Ok(recipe)
}

/// The project's file, followed by the properties that it inherits from its directories.
fn project_settings(files: &RepositoryFiles, project: &str) -> String {
    let folders = project.rmatch_indices('/').map(|(at, _)| &project[..=at]);
    let inherited = folders.chain([""]).flat_map(|folder| {
        ["Build", "Packages"].map(|kind| format!("{folder}Directory.{kind}.props"))
    });
    let paths = [project.to_owned()].into_iter().chain(inherited);
    paths
        .map(|path| pin::without_xml_comments(&files.text(&path)))
        .collect()
}

fn xml_value<'a>(text: &'a str, element: &str) -> Option<&'a str> {
    let (_, rest) = text.split_once(&format!("<{element}>"))?;
    Some(rest.split_once('<')?.0.trim())
}

/// The SDK that `global.json` accepts, or else that of the framework.
fn sdk_tag(files: &RepositoryFiles, framework: [u32; 2]) -> String {
    let global = files.json("global.json").unwrap_or_default();
    let pinned = global["sdk"]["version"].as_str().unwrap_or_default();
    let policy = global["sdk"]["rollForward"].as_str().unwrap_or("patch");
    let [major, minor] = match requirement::version_numbers(pinned)[..] {
        [_, _, 100..=999] if ["patch", "latestPatch", "disable"].contains(&policy) => {
            return pinned.to_owned();
        }
        [major, minor, ..] => framework.max([major, minor]),
        _ => framework,
    };
    format!("{major}.{minor}")
}
