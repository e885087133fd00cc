//! Checks the services, commands and settings of fleets against the pipelines of their images, if
//! both are among the files.

use std::collections::BTreeSet;

use oast_model::document::{
    Diagnostic, DiagnosticCode, DiagnosticSeverity, YamlNode, YamlValue, yaml,
};
use oast_model::pipeline::{self, Pipeline};
use oast_model::resource::{self, FleetSpec, Resource};

use super::ValidationReport;

/// The lists of a fleet that name entries of `app`, each with its key in `app`.
const LISTS: [(&str, &str); 4] = [
    ("spec.services", "services"),
    ("spec.hooks.before", "commands"),
    ("spec.hooks.after", "commands"),
    ("spec.jobs", "commands"),
];

/// Adds the problems to the reports of the fleets' files. Invalid files are left out.
pub(super) fn check_references(reports: &mut [ValidationReport]) {
    let pipelines = reports.iter().filter(|report| report.kind == "pipeline");
    let pipelines: Vec<Pipeline> = pipelines
        .filter_map(|report| pipeline::parse_pipeline(&report.file, &report.text).value)
        .collect();
    if pipelines.is_empty() {
        return;
    }
    for report in reports.iter_mut().filter(|one| one.kind == "resources") {
        let resources = resource::parse_resources(&report.file, &report.text).value;
        let documents = yaml::parse(&report.file, &report.text).documents;
        for (resource, document) in resources.iter().flatten().zip(&documents) {
            if let Resource::Fleet(fleet) = resource {
                let problems = unknown_names(&report.file, fleet, document, &pipelines);
                report.problems.extend(problems);
            }
        }
    }
}

fn unknown_names(
    file: &str,
    fleet: &FleetSpec,
    document: &YamlNode,
    pipelines: &[Pipeline],
) -> Vec<Diagnostic> {
    let image = &fleet.channel.image;
    let publishes = |one: &&Pipeline| one.team == fleet.team && one.publish.image == *image;
    let publishers: Vec<&Pipeline> = pipelines.iter().filter(publishes).collect();
    let mut problems = Vec::new();
    for (path, key) in LISTS.into_iter().filter(|_| !publishers.is_empty()) {
        let apps = publishers.iter().filter_map(|one| one.app.as_deref());
        let known_names: BTreeSet<&String> = match key {
            "services" => apps.flat_map(|app| app.services.keys()).collect(),
            _ => apps.flat_map(|app| app.commands.keys()).collect(),
        };
        let known_names: Vec<&str> = known_names.into_iter().map(String::as_str).collect();
        for (index, entry) in list_entries_at(document, path).iter().enumerate() {
            let node = entry.get("command").unwrap_or(entry);
            let Some(name) = node.scalar().filter(|name| !known_names.contains(name)) else {
                continue;
            };
            problems.push(Diagnostic {
                code: DiagnosticCode::UnknownValue,
                severity: DiagnosticSeverity::Error,
                file: file.to_owned(),
                place: node.place,
                path: format!("{path}[{index}]"),
                message: format!(
                    "the pipeline for image `{image}` does not define `{name}` in `app.{key}`"
                ),
                hint: (!known_names.is_empty())
                    .then(|| format!("the pipeline defines {}", known_names.join(", "))),
            });
        }
    }
    let spec = document.get("spec").unwrap_or(document);
    if lacks_port(fleet, &publishers) {
        let key = fleet.listen.map_or("domains", |_| "listen");
        problems.push(Diagnostic {
            code: DiagnosticCode::MissingKey,
            severity: DiagnosticSeverity::Error,
            file: file.to_owned(),
            place: spec.get(key).unwrap_or(spec).place,
            path: format!("spec.{key}"),
            message: format!(
                "a fleet with `{key}` must also set `serve` because image `{image}` has no container that exposes a port"
            ),
            hint: Some("specify the instances' port, such as `serve: { port: 80 }`".to_owned()),
        });
    }
    for name in unset_needs(fleet, &publishers) {
        problems.push(Diagnostic {
            code: DiagnosticCode::MissingKey,
            severity: DiagnosticSeverity::Error,
            file: file.to_owned(),
            place: spec.get("settings").unwrap_or(spec).place,
            path: "spec.settings".to_owned(),
            message: format!(
                "the pipeline for image `{image}` requires `{name}`, which is not set"
            ),
            hint: Some("add it to `settings.env` or `settings.files`".to_owned()),
        });
    }
    problems
}

/// Whether the fleet leaves its port to a container, and no pipeline of its image runs one.
fn lacks_port(fleet: &FleetSpec, publishers: &[&Pipeline]) -> bool {
    let apps = publishers.iter().filter_map(|one| one.app.as_deref());
    let mut services = apps.flat_map(|app| &app.services);
    fleet.receives_traffic()
        && fleet.serve.is_none()
        && !publishers.is_empty()
        && !services.any(|(name, service)| service.has_container_defaults(name))
}

/// The names that every pipeline of the fleet's image needs, and that the fleet does not set.
fn unset_needs<'a>(fleet: &FleetSpec, publishers: &[&'a Pipeline]) -> Vec<&'a String> {
    let needs = |one: &&'a Pipeline| -> &'a [String] {
        match &one.app {
            Some(app) => &app.needs,
            None => &[],
        }
    };
    let lists: Vec<&'a [String]> = publishers.iter().map(needs).collect();
    let first = lists.first().copied().unwrap_or_default();
    let unset = first.iter().filter(|name| !fleet.settings.has(name));
    unset
        .filter(|name| lists.iter().all(|list| list.contains(*name)))
        .collect()
}

/// The entries of the list at a dotted path.
fn list_entries_at<'a>(document: &'a YamlNode, path: &str) -> &'a [YamlNode] {
    let list = path.split('.').try_fold(document, YamlNode::get);
    match list.map(|list| &list.value) {
        Some(YamlValue::List(entries)) => entries,
        _ => &[],
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::validate::validate_text;

    const PIPELINE: &str = "apiVersion: oast/v1\nname: shop\nteam: shop\n\
        bake: { from: debian-12, steps: [{ run: make }] }\n\
        app: { needs: [DB], services: { web: { command: serve } }, commands: { migrate: { command: migrate } } }\n\
        publish: { image: shop, channel: stable }\n";

    fn problems(image: &str, keys: &str) -> Vec<String> {
        let fleet = format!(
            "apiVersion: oast/v1\nkind: Fleet\nname: shop\nspec:\n  team: shop\n  provider: local\n  \
             sets: [{{ name: a, count: 1 }}]\n  channel: {{ image: {image}, channel: stable }}\n  {keys}\n"
        );
        let mut reports = [fleet, PIPELINE.to_owned()].map(|text| {
            let (kind, problems) = validate_text("file", &text);
            ValidationReport {
                file: "file".to_owned(),
                text,
                kind,
                problems,
            }
        });
        check_references(&mut reports);
        let all = reports.iter().flat_map(|report| &report.problems);
        all.map(|one| format!("{} {}", one.place.line, one.path))
            .collect()
    }

    #[test]
    fn names_that_the_pipeline_lacks_are_reported_in_the_fleets_file() {
        let keys = "services: [web, worker]\n  \
            hooks: { before: [migrate, migrat], after: [{ command: web, when: always }] }\n  \
            jobs: [{ command: prune, cron: '@daily' }]\n  settings: { env: { DB: x } }";
        let expected = [
            "9 spec.services[1]",
            "10 spec.hooks.before[1]",
            "10 spec.hooks.after[0]",
            "11 spec.jobs[0]",
        ];
        assert_eq!(problems("shop", keys), expected);
        assert_eq!(problems("another", keys), Vec::<String>::new());
    }

    #[test]
    fn listen_needs_serve_unless_a_container_may_expose_the_port() {
        let keys = "listen: 127.0.0.1:8081\n  settings: { env: { DB: x } }";
        assert_eq!(problems("shop", keys), ["9 spec.listen"]);
        assert_eq!(problems("another", keys), Vec::<String>::new());
    }

    #[test]
    fn a_setting_that_the_pipeline_needs_must_be_set() {
        let unset = "settings: { env: { LOG: info } }";
        assert_eq!(problems("shop", unset), ["9 spec.settings"]);
        assert_eq!(problems("another", unset), Vec::<String>::new());
        let as_file = "settings: { files: { DB: x } }";
        assert_eq!(problems("shop", as_file), Vec::<String>::new());
    }
}
