//! A site or single-page application that Node.js only builds.

use super::NodeProject;
use crate::init::command::has_call;
use crate::init::recipe::{AppRecipe, RecipeStage, yaml_scalar};
use crate::init::web_server::{DocumentRoot, needs_apache};

/// Builds of applications that route in the browser, with their default directories.
const APPLICATION_BUILDS: [(&str, &str); 9] = [
    ("vite build", "dist"),
    ("react-scripts build", "build"),
    ("react-app-rewired build", "build"),
    ("craco build", "build"),
    ("vue-cli-service build", "dist"),
    ("parcel build", "dist"),
    ("rsbuild build", "dist"),
    ("ember build", "dist"),
    ("webpack", "dist"),
];
/// Builds that write a file for each page.
const PAGE_BUILDS: [(&str, &str); 7] = [
    ("astro build", "dist"),
    ("docusaurus build", "build"),
    ("gatsby build", "public"),
    ("eleventy", "_site"),
    ("nuxt generate", ".output/public"),
    ("nuxi generate", ".output/public"),
    ("next export", "out"),
];
/// The configuration files that are examined, without their endings.
const CONFIGURATIONS: [&str; 7] = [
    "vite.config",
    "vue.config",
    "astro.config",
    "next.config",
    "docusaurus.config",
    "eleventy.config",
    ".eleventy",
];

/// What the script `build` makes.
pub(super) struct SiteOutput {
    folder: String,
    is_single_page: bool,
}

impl NodeProject<'_> {
    /// `None` unless the build is known to make a site.
    pub(super) fn site_output(&self) -> Option<SiteOutput> {
        let build = self.with_called_scripts(self.script("build")?);
        let folder_in = |builds: &[(&str, &str)]| {
            let (_, default) = builds.iter().find(|(call, _)| has_call(&build, call))?;
            let own = self.configured(&["outDir", "outputDir"]);
            let own = own.or_else(|| self.configured(&["output"]).filter(|_| *default == "_site"));
            Some(own.unwrap_or_else(|| (*default).to_owned()))
        };
        let (folder, is_single_page) = if has_call(&build, "ng build") {
            (self.angular_folder()?, true)
        } else if self.uses("@sveltejs/adapter-static") {
            ("build".to_owned(), true)
        } else if self.uses("@sveltejs/kit") || self.uses("@astrojs/node") {
            return None;
        } else if self.configured(&["output"]).as_deref() == Some("export") {
            ("out".to_owned(), false)
        } else if let Some(folder) = folder_in(&PAGE_BUILDS) {
            (folder, false)
        } else if self.files.has("dist/index.html") && folder_in(&APPLICATION_BUILDS).is_none() {
            // Themes build with scripts of their own, and commit the result.
            ("dist".to_owned(), false)
        } else if self.files.sources(&["index.html"]).is_empty()
            && !self.uses("html-webpack-plugin")
            && !self.uses("@rsbuild/core")
        {
            // Bundlers also build servers and libraries.
            return None;
        } else {
            (folder_in(&APPLICATION_BUILDS)?, true)
        };
        Some(SiteOutput {
            folder,
            is_single_page,
        })
    }

    /// The text that a configuration file gives one of these keys literally.
    fn configured(&self, keys: &[&str]) -> Option<String> {
        let paths = CONFIGURATIONS.iter().flat_map(|name| {
            ["js", "mjs", "cjs", "ts", "mts"].map(|ending| format!("{name}.{ending}"))
        });
        let text: String = paths.map(|path| self.files.text(&path)).collect();
        let mut lines = text
            .lines()
            .filter(|line| !line.trim_start().starts_with("//"));
        lines.find_map(|line| {
            let (_, value) = keys
                .iter()
                .find_map(|key| line.split_once(&format!("{key}:")))?;
            let value = value.trim_start().strip_prefix(['"', '\''])?;
            Some(value.split_once(['"', '\''])?.0.to_owned())
        })
    }

    fn angular_folder(&self) -> Option<String> {
        let workspace = self.files.json("angular.json").ok()?;
        let mut projects = workspace["projects"].as_object()?.iter();
        let (name, project) =
            projects.find(|(_, project)| project["projectType"] == "application")?;
        let build = &project
            .get("architect")
            .unwrap_or_else(|| &project["targets"])["build"];
        let path = &build["options"]["outputPath"];
        let base = path.as_str().or_else(|| path["base"].as_str());
        let base = base.map_or_else(|| format!("dist/{name}"), str::to_owned);
        Some(match build["builder"].as_str()?.ends_with(":application") {
            true => format!("{base}/{}", path["browser"].as_str().unwrap_or("browser")),
            false => base,
        })
    }

    pub(super) fn site_recipe(&self, mut build: RecipeStage, output: &SiteOutput) -> AppRecipe {
        if self.installs_alone() {
            self.copy_manifests(&mut build);
        }
        let homepage = self.manifest["homepage"]
            .as_str()
            .filter(|_| self.uses("react-scripts"));
        let base = self.configured(&["base", "basePath", "baseUrl", "publicPath"]);
        let base = base
            .as_deref()
            .or(homepage)
            .filter(|base| base.len() > "./".len());
        // Otherwise the page would load its scripts from elsewhere, and still pass the health check.
        let is_rebased = base.is_some()
            && self
                .script("build")
                .is_some_and(|script| script.ends_with("vite build"));
        self.build(&mut build, is_rebased.then_some("--base=/"));
        // `../dist` is relative to a source directory.
        let parts = output
            .folder
            .split('/')
            .filter(|part| !["", ".", ".."].contains(part));
        let folder = parts.collect::<Vec<&str>>().join("/");
        let root = DocumentRoot {
            path: "/app",
            fallback: output.is_single_page.then_some("/index.html"),
            php: None,
            uses_apache: needs_apache(self.files),
        };
        let mut recipe = root.recipe(|recipe| {
            let from = yaml_scalar(&format!("/app/{folder}"));
            recipe
                .runtime
                .step(format!("copy: {{ stage: build, from: {from}, to: /app }}"));
            // The health check accepts the 403 of a directory without a page.
            recipe.runtime.run("ls /app/index.html", None);
        });
        recipe.stages.push(("build", build));
        recipe.notes.push(format!(
            "only the files that the build writes to {} are served",
            folder.escape_debug()
        ));
        recipe
            .notes
            .extend(base.map(str::escape_debug).map(|base| match is_rebased {
                true => format!("the site is served at /, so it is not built for {base}"),
                false => {
                    format!("the site is built for {base}, but served at /; correct its base path")
                }
            }));
        recipe
    }
}
