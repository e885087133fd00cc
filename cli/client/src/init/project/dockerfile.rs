//! A repository with a Dockerfile runs as a container.

use crate::init::recipe::{AppRecipe, RecipeBase, RecipeService, RecipeStage};
use crate::init::repository::RepositoryFiles;
use crate::init::{command, port};

pub(super) const NAMES: [&str; 2] = ["Dockerfile", "Containerfile"];

/// Parts of the names of base images that expose a port themselves.
const SERVERS: [(&str, u16); 6] = [
    ("nginx-unprivileged", 8080),
    ("tomcat", 8080),
    ("nginx", 80),
    ("httpd", 80),
    ("apache", 80),
    ("caddy", 80),
];

/// Base images whose own command is a shell or an interpreter.
const WITHOUT_SERVICE: [&str; 7] = [
    "alpine", "debian", "golang", "node", "python", "ruby", "ubuntu",
];

/// `port_of_source` is asked if the Dockerfile names no port.
pub(super) fn dockerfile_recipe(
    files: &RepositoryFiles,
    port_of_source: impl FnOnce() -> Option<u16>,
) -> Result<AppRecipe, String> {
    let path = files.first(&NAMES).unwrap_or(NAMES[0]);
    let text = files.text(path);
    let summary = oast_dockerfile::summary(&text).map_err(|error| error.to_string())?;
    if !summary.has_command && summary.ports.is_empty() && lacks_service(&text) {
        return Err("it starts no service; add `CMD`".to_owned());
    }
    let mut recipe = AppRecipe {
        runtime: RecipeStage::on(RecipeBase::Dockerfile(path)),
        services: [("web".to_owned(), RecipeService::Entrypoint)].into(),
        no_http_check: summary
            .has_healthcheck
            .then_some("the container has a HEALTHCHECK"),
        ..AppRecipe::default()
    };
    // The load balancer has no TLS, and few services put SSH first.
    let mut exposed = summary.ports.iter().copied();
    let exposed = exposed.find(|port| ![22, 443, 8443].contains(port));
    let port = exposed
        .or_else(|| summary.ports.first().copied())
        .or_else(|| port::in_text(&text))
        .or_else(|| port_of_base(&text))
        .or_else(port_of_source);
    match port {
        Some(port) => recipe.listen_on(port),
        None => recipe.notes.push(format!(
            "{path} does not expose a port; if the app listens on one, add `listen` and `serve` \
             to the fleet"
        )),
    }
    recipe.notes.extend(summary.secrets.iter().map(|id| {
        format!("{path} mounts the secret `{id}`; map it to a team secret in `dockerfile.secrets`")
    }));
    let start = text
        .lines()
        .rfind(|line| line.starts_with("CMD ") || line.starts_with("ENTRYPOINT "));
    let start = start.unwrap_or_default().replace(['[', ']', '"', ','], " ");
    if command::is_development_server(&start) || command::has_call(&start, "run dev") {
        recipe.notes.push(format!(
            "{path} starts a development server; change its command before the service is public"
        ));
    }
    Ok(recipe)
}

/// A note on files such as `Dockerfile.linux`.
pub(super) fn other_names_note(files: &RepositoryFiles) -> Option<String> {
    let mut names = Vec::from_iter(files.root_names());
    names.retain(|name| name.starts_with("Dockerfile.") && !name.ends_with("ignore"));
    (!names.is_empty()).then(|| {
        format!(
            "Note: to build from {}, rename it to Dockerfile first.",
            names.join(" or ")
        )
    })
}

/// What follows the last `FROM`, in lower case.
fn last_base(dockerfile: &str) -> Option<String> {
    let mut lines = dockerfile.lines().rev().map(str::to_lowercase);
    lines.find_map(|line| line.strip_prefix("from ").map(str::to_owned))
}

fn lacks_service(dockerfile: &str) -> bool {
    let base = last_base(dockerfile).unwrap_or_default();
    WITHOUT_SERVICE.contains(&base.split([':', '@', ' ']).next().unwrap_or_default())
}

fn port_of_base(dockerfile: &str) -> Option<u16> {
    let last = last_base(dockerfile)?;
    let server = SERVERS.iter().find(|(name, _)| last.contains(name));
    server.map(|(_, port)| *port)
}
