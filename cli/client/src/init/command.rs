//! Recognizes the programs in a shell command, above all development servers.

/// Calls that watch the source, show internals to visitors or listen only on loopback.
const DEVELOPMENT_CALLS: &str = "ng serve,ng s,react-scripts start,react-app-rewired start,craco start,\
    vue-cli-service serve,webpack serve,webpack-dev-server,next dev,nuxt dev,nuxi dev,astro dev,\
    astro preview,gatsby develop,gatsby serve,docusaurus start,vitepress dev,ember serve,remix dev,\
    react-router dev,rsbuild dev,expo start,wrangler dev,strapi develop,live-server,lite-server,\
    browser-sync,nodemon,node-dev,ts-node-dev,tsnd,tsx watch,dotnet watch,manage.py runserver,\
    flask run,fastapi dev,artisan serve,jekyll serve,eleventy --serve,spring-boot:run,\
    cargo:run,jetty:run,quarkus:dev,bootRun,--watch,--reload";
/// Programs that are development servers unless they get one of [`PRODUCTION_VERBS`].
const DEVELOPMENT_PROGRAMS: [&str; 4] = ["vite", "parcel", "next", "nuxt"];
const PRODUCTION_VERBS: [&str; 6] = [
    "build",
    "start",
    "generate",
    "export",
    "prepare",
    "telemetry",
];

/// The words of each simple command. A quoted text counts as one too, as `sh -c` would run it.
pub(super) fn simple_commands(text: &str) -> impl Iterator<Item = Vec<&str>> {
    let commands = text.split(['&', '|', ';', '\n', '"', '\'', '(', ')']);
    let commands = commands.map(|command| command.split_whitespace().collect::<Vec<&str>>());
    commands.filter(|words| !words.is_empty())
}

fn file_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

/// Whether one simple command has the words of `call`, in their order.
pub(super) fn has_call(text: &str, call: &str) -> bool {
    simple_commands(text).any(|words| {
        let mut words = words.into_iter().map(file_name);
        call.split(' ')
            .all(|wanted| words.any(|word| word == wanted))
    })
}

pub(super) fn is_development_server(text: &str) -> bool {
    DEVELOPMENT_CALLS
        .split(',')
        .any(|call| has_call(text, call))
        || simple_commands(text).any(|words| {
            let has = |names: &[&str]| words.iter().any(|word| names.contains(&file_name(word)));
            has(&DEVELOPMENT_PROGRAMS) && !has(&PRODUCTION_VERBS)
        })
}

/// The note for a command that was passed over.
pub(super) fn development_note(command: &str) -> String {
    format!(
        "`{}` starts a development server, so it is not used",
        command.escape_debug()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn development_servers_are_told_from_builds_and_production_servers() {
        for text in [
            "vite --host",
            "A=1 node_modules/.bin/ng serve",
            "tsc && concurrently \"next\" 'b'",
            "flask --app a run",
        ] {
            assert!(is_development_server(text), "{text}");
        }
        for text in [
            "next start",
            "vite build && node a.js",
            "ng build; serve dist",
            "node invite.js",
        ] {
            assert!(!is_development_server(text), "{text}");
        }
    }
}
