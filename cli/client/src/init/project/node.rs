//! A Node.js application, or a site that Node.js builds.

mod site;
mod start;

use serde_json::Value;

use crate::init::command::{development_note, simple_commands};
use crate::init::procfile::ProcfileEntries;
use crate::init::recipe::{
    AppRecipe, DebianRelease, RecipeBase, RecipeService, RecipeStage, shell_word, with_path,
    yaml_scalar,
};
use crate::init::repository::RepositoryFiles;
use crate::init::{pin, port, requirement};

/// The major versions to take from a registry, in order of preference.
const REGISTRY_VERSIONS: [u32; 13] = [22, 24, 20, 26, 25, 23, 18, 16, 14, 21, 19, 17, 12];
/// The names that `.nvmrc` may give to releases with long-term support.
const LTS_NAMES: [(&str, &str); 6] = [
    ("lts/fermium", "14"),
    ("lts/gallium", "16"),
    ("lts/hydrogen", "18"),
    ("lts/iron", "20"),
    ("lts/jod", "22"),
    ("lts/krypton", "24"),
];
/// The major versions from which common tools need Node.js 20. Only npm's lock file says so.
const NEED_NODE_20: [(&str, u32); 4] = [
    ("vite", 7),
    ("next", 16),
    ("tailwindcss", 4),
    ("@angular/core", 20),
];
/// Scripts that an installation runs, and that may read any file.
const INSTALL_SCRIPTS: [&str; 4] = ["preinstall", "install", "postinstall", "prepare"];
const MIGRATION_SCRIPTS: [&str; 3] = ["migrate", "db:migrate", "migration:run"];
const BIN: &str = "/app/node_modules/.bin";
/// Yarn and pnpm keep their downloads there too.
const CACHE: Option<&str> = Some("/root/.npm");
/// The name of the [`assets_stage`].
pub(super) const ASSETS: &str = "assets";

/// A `package.json` in its repository.
struct NodeProject<'a> {
    files: &'a RepositoryFiles,
    manifest: Value,
    /// `package-lock.json`, or null.
    lock: Value,
}

/// The program that installs a project's dependencies and runs its scripts.
struct NodeManager {
    name: &'static str,
    /// Installs the program itself.
    setup: Option<String>,
    /// Installs all dependencies.
    install: &'static str,
}

pub(super) fn node_recipe(
    files: &RepositoryFiles,
    release: DebianRelease,
) -> Result<AppRecipe, String> {
    let project = NodeProject::read(files)?;
    let (mut build, image) = project.tools_stage(release);
    let setup = project.manager().setup;
    build.step("workdir: /app");
    let procfile = ProcfileEntries::read(files);
    let (declared, unused) = project.declared_start(procfile.web());
    let notes = Vec::from_iter(unused.as_deref().map(development_note));
    let start = declared.or_else(|| project.server_start(unused.as_deref()));
    if let Some(output) = project.site_output().filter(|_| start.is_none()) {
        let mut recipe = project.site_recipe(build, &output);
        recipe.notes.extend(notes);
        return Ok(recipe);
    }
    let start = start.or_else(|| project.main_start(unused.as_deref()));
    let start = start.ok_or_else(|| match unused {
        _ if project.uses("@sveltejs/kit") => {
            "SvelteKit has only a development server without @sveltejs/adapter-node; use that adapter"
        }
        Some(_) => "it starts only a development server; add a script `start:prod`",
        None => "it has no `start` script, and there is no server.js or index.js",
    })?;

    let mut recipe = AppRecipe {
        notes,
        ..AppRecipe::default()
    };
    recipe.serve("web", on_path(&start));
    recipe.migrate = MIGRATION_SCRIPTS
        .iter()
        .find_map(|name| project.script_call(name));
    procfile.add_others(&mut recipe, on_path);
    recipe.env.insert("NODE_ENV", "production".to_owned());
    recipe.listen_on(project.port(&project.with_called_scripts(&start)));

    let services = recipe
        .services
        .values()
        .filter_map(|service| match service {
            RecipeService::Command(command) => Some(command),
            RecipeService::Unit(_) | RecipeService::Entrypoint => None,
        });
    let commands: Vec<&str> = services
        .chain(&recipe.migrate)
        .map(String::as_str)
        .collect();
    let commands = project.with_called_scripts(&commands.join("\n"));
    let needs_npm = simple_commands(&commands).any(|words| words[0] != "node");
    let image = image.map(|image| image + "-slim");
    let package = if needs_npm { "npm" } else { "nodejs" };
    recipe.runtime = RecipeStage::with_tools(image, &[package]);
    if let Some(setup) = setup.filter(|_| needs_npm) {
        recipe.runtime.run(&setup, CACHE);
    }
    recipe.runtime.add_user();
    project.install(
        build,
        project.needs_dev_dependencies(&commands),
        &mut recipe,
    );
    Ok(recipe)
}

/// A stage that runs the script `build` of another language's project, if its `folder` has one. That
/// is empty or ends with a slash. The project comes from the stage `source`, or else the commit.
pub(super) fn assets_stage(
    files: &RepositoryFiles,
    folder: &str,
    source: Option<&str>,
    release: DebianRelease,
) -> Option<RecipeStage> {
    let files = files.subdirectory(folder);
    let project = NodeProject::read(&files).ok()?;
    project.script("build")?;
    let (mut stage, _) = project.tools_stage(release);
    match source {
        Some(name) => stage.step(format!("copy: {{ stage: {name}, from: /app, to: /app }}")),
        None => stage.copy_source(&["**/node_modules"], None),
    }
    let directory = format!("/app/{folder}");
    let directory = yaml_scalar(directory.trim_end_matches('/'));
    stage.step(format!("workdir: {directory}"));
    let NodeManager { name, install, .. } = project.manager();
    stage.run(install, CACHE);
    stage.run(&format!("{name} run build"), None);
    Some(stage)
}

/// A command that finds the programs of the dependencies, as it would under npm.
fn on_path(command: &str) -> String {
    let is_global = |program: &str| ["node", "npm", "pnpm", "yarn"].contains(&program);
    match simple_commands(command).all(|words| is_global(words[0])) {
        true => command.to_owned(),
        false => with_path(BIN, command),
    }
}

impl NodeProject<'_> {
    fn read(files: &RepositoryFiles) -> Result<NodeProject<'_>, String> {
        Ok(NodeProject {
            files,
            manifest: files.json("package.json")?,
            lock: files.json("package-lock.json").unwrap_or_default(),
        })
    }

    /// A stage with Node.js and the package manager, and its registry image if it needs one.
    fn tools_stage(&self, release: DebianRelease) -> (RecipeStage, Option<String>) {
        let image = self.other_version(release);
        let image = image.map(|major| format!("node:{major}"));
        let mut tools = vec!["npm"];
        if self.has_native_modules() {
            tools.extend(["g++", "make", "python3"]);
        }
        let mut stage = RecipeStage::with_tools(image.clone(), &tools);
        if let Some(setup) = &self.manager().setup {
            stage.run(setup, CACHE);
        }
        (stage, image)
    }

    fn script(&self, name: &str) -> Option<&str> {
        self.manifest["scripts"][name].as_str()
    }

    fn dependencies(&self, key: &str) -> impl Iterator<Item = (&String, &Value)> {
        self.manifest[key].as_object().into_iter().flatten()
    }

    fn uses(&self, package: &str) -> bool {
        let lists = ["dependencies", "devDependencies"];
        (lists.iter()).any(|key| self.manifest[*key].get(package).is_some())
    }

    /// Whether a list of dependencies provides a program, or a module that a command loads.
    fn provides(&self, list: &str, word: &str) -> bool {
        self.dependencies(list).any(|(name, _)| {
            let programs = &self.lock["packages"][format!("node_modules/{name}")]["bin"];
            format!("/{word}/").contains(&format!("/{name}/")) || programs.get(word).is_some()
        })
    }

    /// Whether commands may need a development dependency, as a program of unknown origin does.
    fn needs_dev_dependencies(&self, commands: &str) -> bool {
        let is_known = |program: &str| {
            ["node", "npm", "cd", "echo"].contains(&program)
                || self.provides("dependencies", program)
        };
        self.files.has("next.config.ts")
            || simple_commands(commands).any(|words| {
                let mut programs = words
                    .iter()
                    .filter(|word| **word != "env" && !word.contains('='));
                programs.next().is_some_and(|program| !is_known(program))
                    || words
                        .iter()
                        .any(|word| self.provides("devDependencies", word))
            })
    }

    fn has_native_modules(&self) -> bool {
        let mut locked = self.lock["packages"].as_object().into_iter().flatten();
        self.files.has("binding.gyp")
            || locked.any(|(path, _)| {
                let name = path.rsplit('/').next().unwrap_or_default();
                ["bindings", "nan", "node-addon-api", "prebuild-install"].contains(&name)
            })
    }

    /// The major version to take from a registry, if Debian's does not do.
    fn other_version(&self, release: DebianRelease) -> Option<u32> {
        let pinned = pin::pinned_version(
            self.files,
            &[".nvmrc", ".node-version"],
            &["nodejs", "node"],
        );
        let mut requirements = Vec::from_iter(pinned.as_deref().map(|text| {
            let mut names = LTS_NAMES.into_iter();
            let lts_release = names.find(|(name, _)| name.eq_ignore_ascii_case(text));
            lts_release.map_or(text, |(_, major)| major)
        }));
        requirements.extend(self.manifest["engines"]["node"].as_str());
        let own = requirements.len();
        let built_with = self.dependencies("devDependencies");
        let built_with = built_with.filter(|_| self.script("build").is_some());
        let direct = self.dependencies("dependencies").chain(built_with);
        requirements.extend(direct.filter_map(|(name, _)| {
            self.lock["packages"][format!("node_modules/{name}")]["engines"]["node"].as_str()
        }));
        let needs_20 = NEED_NODE_20.iter().any(|(name, first)| {
            let lists = ["dependencies", "devDependencies"].iter();
            let mut ranges = lists.filter_map(|list| self.manifest[*list][*name].as_str());
            ranges.any(|range| {
                let lowest = range.trim_start_matches(['^', '~', '>', '=']);
                requirement::version_numbers(lowest).first() >= Some(first)
            })
        });
        requirements.extend(needs_20.then_some(">=20.19"));
        let debian = release.pick(18, 20);
        let choose = |requirements: &[&str]| {
            let mut majors = [debian].into_iter().chain(REGISTRY_VERSIONS);
            majors.find(|major| {
                (requirements.iter()).all(|text| requirement::allows_series(text, &[*major]))
            })
        };
        let major = choose(&requirements).or_else(|| choose(&requirements[..own]));
        major.filter(|major| *major != debian)
    }

    fn port(&self, start: &str) -> u16 {
        let endings = [".js", ".mjs", ".cjs", ".ts"];
        let mut sources = self.files.sources(&endings);
        sources.retain(|path| self.files.text(path).contains(".listen("));
        let script_files = start.split_whitespace().filter(|word| self.files.has(word));
        let paths: Vec<String> = script_files.map(str::to_owned).chain(sources).collect();
        port::in_text(&start.replace(" -p ", " --port "))
            .or_else(|| port::in_files(self.files, &paths))
            .unwrap_or(3000)
    }

    fn manager(&self) -> NodeManager {
        let declared = self.manifest["packageManager"].as_str().unwrap_or_default();
        let declared = declared.split('+').next().unwrap_or_default();
        let has_npm_lock =
            self.files.has("package-lock.json") || self.files.has("npm-shrinkwrap.json");
        let scripts = format!(
            "{}\n{}",
            self.manifest["scripts"],
            self.files.text("Procfile")
        );
        let is_called = |name: &str| simple_commands(&scripts).any(|words| words.contains(&name));
        let (name, package, install) = if self.files.has("pnpm-lock.yaml") {
            let package = if declared.starts_with("pnpm@") {
                declared
            } else {
                "pnpm@9"
            };
            (
                "pnpm",
                Some(package.to_owned()),
                "pnpm install --frozen-lockfile --store-dir /root/.npm/pnpm",
            )
        } else if self.files.text("yarn.lock").contains("\n__metadata:") {
            let version = declared.strip_prefix("yarn@").unwrap_or("4");
            // By default, Yarn writes no node_modules.
            let install = "yarn config set nodeLinker node-modules && \
                YARN_GLOBAL_FOLDER=/root/.npm/yarn-berry yarn install --immutable";
            (
                "yarn",
                Some(format!("@yarnpkg/cli-dist@{version}")),
                install,
            )
        } else if self.files.has("yarn.lock") {
            (
                "yarn",
                Some("yarn@1".to_owned()),
                "yarn install --frozen-lockfile --cache-folder /root/.npm/yarn",
            )
        } else {
            // Scripts may call another manager, although its lock file is missing.
            let other = [("yarn", "yarn@1"), ("pnpm", "pnpm@9")]
                .into_iter()
                .find(|(name, _)| is_called(name));
            (
                "npm",
                other.map(|(_, package)| package.to_owned()),
                if has_npm_lock {
                    "npm ci"
                } else {
                    "npm install"
                },
            )
        };
        let setup =
            package.map(|package| format!("npm install --global --force {}", shell_word(&package)));
        NodeManager {
            name,
            setup,
            install,
        }
    }

    /// Whether the dependencies can be installed before the source is there, and stay as they are.
    fn installs_alone(&self) -> bool {
        let lists = ["dependencies", "devDependencies"].into_iter();
        let mut versions = lists.flat_map(|key| self.dependencies(key));
        let is_local = |version: &str| version.starts_with("file:") || version.starts_with('.');
        self.manager().name == "npm"
            && self.manifest.get("workspaces").is_none()
            && !self.uses("prisma")
            && !self.files.has("binding.gyp")
            && (INSTALL_SCRIPTS.iter()).all(|name| self.script(name).is_none())
            && !versions.any(|(_, version)| version.as_str().is_some_and(is_local))
    }

    fn copy_manifests(&self, stage: &mut RecipeStage) {
        stage.copy_files(&self.files.existing(&[
            "package.json",
            "package-lock.json",
            "npm-shrinkwrap.json",
            ".npmrc",
        ]));
    }

    /// Adds the steps that install everything and run the `build` script.
    fn build(&self, stage: &mut RecipeStage, option: Option<&str>) {
        let NodeManager { name, install, .. } = self.manager();
        if self.installs_alone() {
            stage.run(install, CACHE);
            stage.copy_source(&["node_modules"], None);
        } else {
            stage.copy_source(&["node_modules"], None);
            stage.run(install, CACHE);
        }
        if self.script("build").is_some() {
            let separator = if name == "npm" { " -- " } else { " " };
            let option = option
                .map(|option| format!("{separator}{option}"))
                .unwrap_or_default();
            stage.run(&format!("{name} run build{option}"), None);
        }
    }

    /// Adds the stages, and the steps that copy their results.
    fn install(&self, mut first: RecipeStage, with_dev: bool, recipe: &mut AppRecipe) {
        let NodeManager { name, install, .. } = self.manager();
        let has_modules = self.dependencies("dependencies").next().is_some()
            || (with_dev && self.dependencies("devDependencies").next().is_some());
        let copy_modules = |stage: &str| {
            format!("copy: {{ stage: {stage}, from: /app/node_modules, to: /app/node_modules }}")
        };
        let copy_built =
            "copy: { stage: build, from: /app, to: /app, exclude: [node_modules], owner: app }";
        if !self.installs_alone() {
            self.build(&mut first, None);
            if name == "npm" && !with_dev {
                first.run("npm prune --omit=dev --ignore-scripts", CACHE);
            }
            // A package with only workspaces or scripts may have none.
            first.run("mkdir -p node_modules", None);
            recipe.stages.push(("build", first));
            recipe.runtime.step(copy_modules("build"));
            return recipe.runtime.step(copy_built);
        }
        self.copy_manifests(&mut first);
        let mut build = first.clone();
        if has_modules {
            let omit = if with_dev { "" } else { " --omit=dev" };
            first.run(&format!("{install}{omit}"), CACHE);
            recipe.stages.push(("deps", first));
            recipe.runtime.step(copy_modules("deps"));
            build = RecipeStage::on(RecipeBase::Stage("deps"));
        }
        if self.script("build").is_some() {
            self.build(&mut build, None);
            recipe.stages.push(("build", build));
            recipe.runtime.step(copy_built);
        } else {
            recipe.runtime.copy_source(&["node_modules"], Some("app"));
        }
    }
}
