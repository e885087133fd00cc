//! A Node.js application, or a site that Node.js builds.

use serde_json::Value;

use crate::init::procfile::ProcfileEntries;
use crate::init::recipe::{
    AppRecipe, DebianRelease, RecipeBase, RecipeService, RecipeStage, shell_word, with_path,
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
const ENTRIES: [&str; 7] = [
    "server.js",
    "server.mjs",
    "index.js",
    "index.mjs",
    "app.js",
    "src/server.js",
    "src/index.js",
];
/// Scripts that an installation runs, and that may read any file.
const INSTALL_SCRIPTS: [&str; 4] = ["preinstall", "install", "postinstall", "prepare"];
const MIGRATION_SCRIPTS: [&str; 3] = ["migrate", "db:migrate", "migration:run"];
/// Development servers of sites that need no server of their own, and their builds' directories.
const SITE_TOOLS: [(&str, &str); 2] = [("react-scripts", "build"), ("vite", "dist")];
const BIN: &str = "/app/node_modules/.bin";
const CACHE: Option<&str> = Some("/root/.npm");

/// A `package.json` in its repository.
struct NodeProject<'a> {
    files: &'a RepositoryFiles,
    manifest: Value,
    /// `package-lock.json`, or null.
    lock: Value,
}

pub(super) fn node_recipe(
    files: &RepositoryFiles,
    release: DebianRelease,
) -> Result<AppRecipe, String> {
    let project = NodeProject {
        files,
        manifest: files.json("package.json")?,
        lock: files.json("package-lock.json").unwrap_or_default(),
    };
    let image = project.other_version(release);
    let image = image.map(|major| format!("node:{major}"));
    let mut tools = vec!["npm"];
    if project.has_native_modules() {
        tools.extend(["g++", "make", "python3"]);
    }
    let mut build = RecipeStage::with_tools(image.clone(), &tools);
    build.step("workdir: /app");
    let procfile = ProcfileEntries::read(files);
    let start = procfile.web().map(|web| project.expand(web));
    let start = start.or_else(|| project.start());
    if let Some(folder) = project.site_folder(start.as_deref()) {
        return Ok(project.site(build, folder));
    }
    let start = start.ok_or("it has no `start` script, and there is no server.js or index.js")?;

    let mut recipe = AppRecipe::default();
    let adapt = |command: &str| on_path(&project.expand(command));
    recipe.serve("web", on_path(&start));
    let mut migrations = MIGRATION_SCRIPTS.iter();
    recipe.migrate = migrations.find_map(|name| project.script(name)).map(adapt);
    procfile.add_others(&mut recipe, adapt);
    recipe.env.insert("NODE_ENV", "production".to_owned());
    recipe.listen_on(project.port(&start));

    let services = recipe
        .services
        .values()
        .filter_map(|service| match service {
            RecipeService::Command(command) => Some(command),
            RecipeService::Unit(_) | RecipeService::Entrypoint => None,
        });
    let commands = services.chain(&recipe.migrate);
    let words: Vec<&str> = commands.flat_map(|command| command.split(' ')).collect();
    let needs_npm = words.iter().any(|word| ["npm", "npx"].contains(word));
    let needs_dev_dependencies = words.iter().any(|word| project.is_dev_program(word));
    let image = image.map(|image| image + "-slim");
    let package = if needs_npm { "npm" } else { "nodejs" };
    recipe.runtime = RecipeStage::with_tools(image, &[package]);
    recipe.runtime.add_user();
    project.install(build, needs_dev_dependencies, &mut recipe);
    Ok(recipe)
}

/// A command that finds the programs of the dependencies, as it would under npm.
fn on_path(command: &str) -> String {
    match command.starts_with("node ") && !command.contains(['&', ';', '|']) {
        true => command.to_owned(),
        false => with_path(BIN, command),
    }
}

impl NodeProject<'_> {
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

    /// Whether a development dependency provides a program, or a module that a command loads.
    fn is_dev_program(&self, word: &str) -> bool {
        let word = word.split('/').next().unwrap_or(word);
        self.dependencies("devDependencies").any(|(name, _)| {
            let programs = &self.lock["packages"][format!("node_modules/{name}")]["bin"];
            name == word || programs.get(word).is_some()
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

    /// Replaces calls of scripts with their commands, so that the image needs no package manager.
    fn expand(&self, command: &str) -> String {
        let mut command = command.to_owned();
        // A limit, because scripts can call each other.
        for _ in 0..4 {
            let parts = command.split("&&").map(|part| {
                let words: Vec<&str> = part.split_whitespace().collect();
                let script = match words[..] {
                    ["npm" | "pnpm" | "yarn", "run", name] | ["npm" | "pnpm" | "yarn", name] => {
                        self.script(name)
                    }
                    _ => None,
                };
                script.unwrap_or_else(|| part.trim())
            });
            command = parts.collect::<Vec<&str>>().join(" && ");
        }
        command
    }

    fn start(&self) -> Option<String> {
        if let Some(script) = self.script("start:prod").or_else(|| self.script("start")) {
            return Some(self.expand(script));
        }
        if self.uses("nuxt") {
            return Some("node .output/server/index.mjs".to_owned());
        }
        let main = self.manifest["main"].as_str();
        let main = main.filter(|main| self.files.has(main) || self.script("build").is_some());
        let entry = main.or_else(|| self.files.first(&ENTRIES))?;
        Some(format!("node {}", shell_word(entry)))
    }

    fn port(&self, start: &str) -> u16 {
        let endings = [".js", ".mjs", ".cjs", ".ts"];
        let mut sources = self.files.sources(&endings);
        sources.retain(|path| self.files.text(path).contains(".listen("));
        let script_files = start.split(' ').filter(|word| self.files.has(word));
        let paths: Vec<String> = script_files.map(str::to_owned).chain(sources).collect();
        port::in_text(&start.replace(" -p ", " --port "))
            .or_else(|| port::in_files(self.files, &paths))
            .unwrap_or(3000)
    }

    /// The package manager's name, and the command that installs all dependencies with it.
    fn manager(&self) -> (&'static str, String) {
        let declared = self.manifest["packageManager"].as_str().unwrap_or_default();
        let declared = declared.split('+').next().unwrap_or_default();
        let get = |package: &str| format!("npm install --global --force {}", shell_word(package));
        if self.files.has("pnpm-lock.yaml") {
            let is_declared = declared.starts_with("pnpm@");
            let get = get(if is_declared { declared } else { "pnpm@9" });
            ("pnpm", format!("{get} && pnpm install --frozen-lockfile"))
        } else if self.files.text("yarn.lock").contains("\n__metadata:") {
            let version = declared.strip_prefix("yarn@").unwrap_or("4");
            let get = get(&format!("@yarnpkg/cli-dist@{version}"));
            // Yarn reads neither the usual proxy variables nor, by default, node_modules.
            let settings = "YARN_HTTPS_PROXY=$https_proxy YARN_NODE_LINKER=node-modules";
            let install = format!("{get} && {settings} yarn install --immutable");
            ("YARN_NODE_LINKER=node-modules yarn", install)
        } else if self.files.has("yarn.lock") {
            let get = get("yarn@1");
            ("yarn", format!("{get} && yarn install --frozen-lockfile"))
        } else if self.files.has("package-lock.json") || self.files.has("npm-shrinkwrap.json") {
            ("npm", "npm ci".to_owned())
        } else {
            ("npm", "npm install".to_owned())
        }
    }

    /// Whether the dependencies can be installed before the source is there, and stay as they are.
    fn installs_alone(&self) -> bool {
        let lists = ["dependencies", "devDependencies"].into_iter();
        let mut versions = lists.flat_map(|key| self.dependencies(key));
        let is_local = |version: &str| version.starts_with("file:") || version.starts_with('.');
        self.manager().0 == "npm"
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
    fn build(&self, stage: &mut RecipeStage) {
        let (manager, install) = self.manager();
        if self.installs_alone() {
            stage.run(&install, CACHE);
            stage.copy_source(&["node_modules"], None);
        } else {
            stage.copy_source(&["node_modules"], None);
            stage.run(&install, CACHE);
        }
        if self.script("build").is_some() {
            stage.run(&format!("{manager} run build"), None);
        }
    }

    /// Adds the stages, and the steps that copy their results.
    fn install(&self, mut first: RecipeStage, with_dev: bool, recipe: &mut AppRecipe) {
        let (manager, install) = self.manager();
        let has_modules = self.dependencies("dependencies").next().is_some()
            || (with_dev && self.dependencies("devDependencies").next().is_some());
        let copy_modules = |stage: &str| {
            format!("copy: {{ stage: {stage}, from: /app/node_modules, to: /app/node_modules }}")
        };
        let copy_built =
            "copy: { stage: build, from: /app, to: /app, exclude: [node_modules], owner: app }";
        if !self.installs_alone() {
            self.build(&mut first);
            if manager == "npm" && !with_dev {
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
            self.build(&mut build);
            recipe.stages.push(("build", build));
            recipe.runtime.step(copy_built);
        } else {
            recipe.runtime.copy_source(&["node_modules"], Some("app"));
        }
    }

    /// Where the build puts its files, if the project is a site without a server.
    fn site_folder(&self, start: Option<&str>) -> Option<&'static str> {
        self.script("build")?;
        let is_site = |tool: &str| match start {
            Some(start) => start.starts_with(tool),
            None => self.uses(tool) && self.files.has("index.html"),
        };
        let tool = SITE_TOOLS.iter().find(|(tool, _)| is_site(tool));
        tool.map(|(_, folder)| *folder)
    }

    fn site(&self, mut build: RecipeStage, folder: &str) -> AppRecipe {
        if self.installs_alone() {
            self.copy_manifests(&mut build);
        }
        self.build(&mut build);
        let mut runtime = RecipeStage::with_tools(None, &["nginx-light"]);
        runtime.run(
            "sed -i 's|/var/www/html|/app|; s|=404|/index.html|' /etc/nginx/sites-available/default",
            None,
        );
        runtime.step(format!(
            "copy: {{ stage: build, from: /app/{folder}, to: /app }}"
        ));
        let nginx = RecipeService::Unit("nginx.service".to_owned());
        AppRecipe {
            stages: vec![("build", build)],
            runtime,
            services: [("web".to_owned(), nginx)].into(),
            port: Some(80),
            ..AppRecipe::default()
        }
    }
}
