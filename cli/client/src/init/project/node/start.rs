//! Finds the command that starts a Node.js server for production.

use std::collections::BTreeSet;

use super::NodeProject;
use crate::init::command::{has_call, is_development_server, simple_commands};
use crate::init::recipe::shell_word;

const START_SCRIPTS: [&str; 3] = ["start:prod", "start:production", "start"];
/// Programs whose arguments are names of scripts.
const SCRIPT_RUNNERS: [&str; 6] = ["npm", "pnpm", "yarn", "npm-run-all", "run-p", "run-s"];
/// Packages whose build makes a server, and the command that starts it.
const FRAMEWORKS: [(&str, &str); 5] = [
    ("next", "next start"),
    ("nuxt", "node .output/server/index.mjs"),
    ("@sveltejs/adapter-node", "node build"),
    ("@astrojs/node", "HOST=0.0.0.0 node dist/server/entry.mjs"),
    ("@nestjs/core", "node dist/main"),
];
/// Packages that scripts use to serve a site during development.
const DEVELOPMENT_SERVERS: [&str; 3] = ["browser-sync", "live-server", "webpack-dev-server"];
const SERVER_FILES: [&str; 3] = ["server.js", "server.mjs", "src/server.js"];
const MAIN_FILES: [&str; 4] = ["index.js", "index.mjs", "app.js", "src/index.js"];

impl NodeProject<'_> {
    /// The command that runs a script, if the project has it.
    pub(super) fn script_call(&self, script: &str) -> Option<String> {
        self.script(script)?;
        let run = if script == "start" { "" } else { "run " };
        Some(format!(
            "{} {run}{}",
            self.manager().name,
            shell_word(script)
        ))
    }

    /// A command and the scripts that it reaches, one on each line. This text is only examined.
    pub(super) fn with_called_scripts(&self, command: &str) -> String {
        let (mut lines, mut pending, mut seen) = (Vec::new(), vec![command], BTreeSet::new());
        while let Some(line) = pending.pop() {
            lines.push(line);
            for words in simple_commands(line) {
                let arguments = words
                    .iter()
                    .copied()
                    .skip_while(|word| !SCRIPT_RUNNERS.contains(word));
                let shorthands = words
                    .iter()
                    .copied()
                    .filter_map(|word| word.strip_prefix("npm:"));
                for name in arguments
                    .chain(shorthands)
                    .filter(|name| seen.insert(*name))
                {
                    let hooks = ["post", "pre", ""].into_iter();
                    pending.extend(hooks.filter_map(|hook| self.script(&format!("{hook}{name}"))));
                }
            }
        }
        lines.join("\n")
    }

    /// The project's own command for production, and a development server that would precede it.
    pub(super) fn declared_start(&self, web: Option<&str>) -> (Option<String>, Option<String>) {
        let scripts = self.manifest["scripts"].as_object().into_iter().flatten();
        let angular = scripts
            .map(|(name, _)| name.as_str())
            .filter(|name| name.starts_with("serve:ssr"));
        let calls = START_SCRIPTS
            .into_iter()
            .chain(angular)
            .filter_map(|name| self.script_call(name));
        let mut unused = None;
        for command in web.map(str::to_owned).into_iter().chain(calls) {
            let text = self.with_called_scripts(&command);
            if is_development_server(&text) || self.launches_development_server(&text) {
                unused.get_or_insert(command);
            } else if !(has_call(&text, "next start") && self.site_output().is_some()) {
                return (Some(command), unused);
            }
        }
        (None, unused)
    }

    /// Whether commands run a file that starts a development server, and none of its own.
    fn launches_development_server(&self, commands: &str) -> bool {
        let mut calls = simple_commands(commands).filter(|words| words[0] == "node");
        calls.any(|words| {
            let path = words[words.len() - 1];
            let text = self.files.text(path);
            let is_used =
                |tool: &&str| self.provides("devDependencies", tool) && text.contains(tool);
            DEVELOPMENT_SERVERS.iter().any(is_used) && !self.is_server_script(path)
        })
    }

    /// The command of a server that the project certainly has, such as the one that `unused` watches.
    pub(super) fn server_start(&self, unused: Option<&str>) -> Option<String> {
        let text = self.with_called_scripts(unused.unwrap_or_default());
        let watched = simple_commands(&text).find_map(|words| {
            let runs_node = words
                .iter()
                .any(|word| ["nodemon", "node-dev", "node"].contains(word));
            let is_watched = runs_node && is_development_server(&words.join(" "));
            let entry = words.last().copied().filter(|_| is_watched)?;
            let is_typescript = entry.rsplit('.').next() == Some("ts");
            (!is_typescript && (self.files.has(entry) || self.files.has(&format!("{entry}.js"))))
                .then_some(entry)
        });
        let others = simple_commands(&text)
            .flatten()
            .chain(self.manifest["main"].as_str());
        let mut others = others.chain(SERVER_FILES).chain(MAIN_FILES);
        let entry = watched.or_else(|| others.find(|path| self.is_server_script(path)));
        let framework = FRAMEWORKS.iter().find(|(package, _)| self.uses(package));
        match (entry, framework.filter(|_| self.site_output().is_none())) {
            (Some(entry), _) => Some(run_file(entry)),
            (None, Some((_, command))) => Some((*command).to_owned()),
            (None, None) => self.files.first(&SERVER_FILES).map(|server| {
                let main = self.manifest["main"].as_str();
                run_file(main.filter(|main| self.files.has(main)).unwrap_or(server))
            }),
        }
    }

    fn is_server_script(&self, path: &str) -> bool {
        if !matches!(path.rsplit('.').next(), Some("js" | "mjs" | "cjs")) {
            return false;
        }
        let (text, servers) = (
            self.files.text(path),
            ["createServer", "express", "fastify", "koa"],
        );
        text.contains(".listen(") && servers.iter().any(|sign| text.contains(sign))
    }

    /// The command of the main file, unless that is a script for browsers.
    pub(super) fn main_start(&self, unused: Option<&str>) -> Option<String> {
        let main = self.manifest["main"].as_str();
        let main = main.filter(|main| self.files.has(main) || self.script("build").is_some());
        let entry = main.or_else(|| self.files.first(&MAIN_FILES))?;
        let is_doubtful = unused.is_some() || self.files.has("index.html");
        let listens = |path: &String| self.files.text(path).contains(".listen(");
        let is_server = !is_doubtful
            || self
                .files
                .sources(&[".js", ".mjs", ".ts"])
                .iter()
                .any(listens);
        is_server.then(|| run_file(entry))
    }
}

fn run_file(path: &str) -> String {
    format!("node {}", shell_word(path))
}
