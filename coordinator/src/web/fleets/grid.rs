//! A fleet's instances as squares. A square links to its instance, which the script opens in a
//! panel.

use std::collections::BTreeMap;

use maud::{Html, html};
use oast_proto::v1;

use crate::web::words;

/// Up to this many instances are drawn as large, labelled squares. Larger fleets get small ones,
/// which are too small to be links.
const LARGE_MAX: usize = 60;
/// Maximum squares in a cell of the board.
const COMPACT_MAX: usize = 12;

/// The symbol and label of an instance's condition.
pub(super) fn condition_symbol_and_label(instance: &v1::Instance) -> (&'static str, &str) {
    let mark = match instance.condition.as_str() {
        "serving" => "",
        "drained" => "⇣",
        "unhealthy" => "!",
        "creating" => "…",
        "missing" => "·",
        "stopped" => "□",
        "failed" => "✖",
        // A leader of an earlier version sends no condition.
        _ => return ("?", &instance.state),
    };
    (mark, &instance.condition)
}

/// All instances, with a summary.
pub(super) fn full_grid(fleet: &v1::Fleet) -> Html {
    if !fleet.observed {
        return html! { p.empty { (unobserved_summary(fleet)) } };
    }
    let is_large = fleet.instances.len() <= LARGE_MAX;
    let summary = summarize_instances(&fleet.instances);
    html! {
        div.grid.small[!is_large] role=(if is_large { "group" } else { "img" }) aria-label=(summary) {
            // One line per instance, so that a live page sends only those that changed.
            @for instance in &fleet.instances { (instance_square(fleet, instance, is_large)) "\n" }
        }
        p.legend { (summary) }
    }
}

/// A few instances, and in a larger fleet first those that do not serve.
pub(super) fn compact_grid(fleet: &v1::Fleet) -> Html {
    if !fleet.observed {
        return html! { p.legend { (unobserved_summary(fleet)) } };
    }
    let mut visible_instances: Vec<&v1::Instance> = fleet.instances.iter().collect();
    let more = visible_instances.len().saturating_sub(COMPACT_MAX);
    if more > 0 {
        visible_instances
            .sort_by_key(|one| (one.condition == "serving", one.version == fleet.good));
        visible_instances.truncate(COMPACT_MAX);
    }
    html! {
        div.grid.compact {
            @for instance in &visible_instances { (instance_square(fleet, instance, true)) }
            p.legend { @if more > 0 { "+" (more) ", " } (fleet.serving) " of " (fleet.total) " in service" }
        }
    }
}

fn unobserved_summary(fleet: &v1::Fleet) -> String {
    let instances = words::format_count(fleet.total as usize, "instance");
    format!("{instances}, current state unknown")
}

fn instance_square(fleet: &v1::Fleet, instance: &v1::Instance, is_link: bool) -> Html {
    let (mark, word) = condition_symbol_and_label(instance);
    let release = instance.release_name();
    let version = match release.as_str() {
        "" => "no version",
        version => version,
    };
    let is_revoked = fleet.revoked.contains(&instance.version);
    let revoked = if is_revoked { ", revoked" } else { "" };
    let label = format!("{}: {version}, {word}{revoked}", instance.name);
    let number = instance.version.rsplit(':').next().unwrap_or_default();
    let colour = words::version_colour_class(&release);
    html! {
        @if is_link {
            a.(word).(colour).revoked[is_revoked] href={ "/fleets/" (fleet.name) "/instances/" (instance.name) }
                data-panel title=(label) aria-label=(label) { b { (number) } (mark) }
        } @else {
            span.(word).(colour).revoked[is_revoked] title=(label) { (mark) }
        }
    }
}

/// `4 on web:3, 2 on web:2; 1 drained`.
fn summarize_instances(instances: &[v1::Instance]) -> String {
    let mut versions: BTreeMap<String, usize> = BTreeMap::new();
    let mut states: BTreeMap<&str, usize> = BTreeMap::new();
    for instance in instances {
        if !instance.version.is_empty() {
            *versions.entry(instance.release_name()).or_default() += 1;
        }
        let word = condition_symbol_and_label(instance).1;
        if word != "serving" {
            *states.entry(word).or_default() += 1;
        }
    }
    let on = versions
        .iter()
        .map(|(on, count)| format!("{count} on {on}"));
    let on = on.collect::<Vec<_>>().join(", ");
    let are = states.iter().map(|(are, count)| format!("{count} {are}"));
    let are = are.collect::<Vec<_>>().join(", ");
    match (on.is_empty(), are.is_empty()) {
        (false, false) => format!("{on}; {are}"),
        _ => on + &are,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn instance(name: &str, version: &str, condition: &str) -> v1::Instance {
        v1::Instance {
            name: name.into(),
            version: version.into(),
            condition: condition.into(),
            ..v1::Instance::default()
        }
    }

    #[test]
    fn a_grid_says_in_words_what_it_shows() {
        let fleet = v1::Fleet {
            name: "web".into(),
            observed: true,
            revoked: vec!["web:2".into()],
            instances: vec![
                instance("a-0", "web:3", "serving"),
                instance("a-1", "web:2", "unhealthy"),
                instance("a-2", "", "missing"),
            ],
            ..v1::Fleet::default()
        };
        let text = full_grid(&fleet).into_string();
        for part in [
            "1 on web:2, 1 on web:3; 1 missing, 1 unhealthy",
            "href=\"/fleets/web/instances/a-1\"",
            "a-1: web:2, unhealthy, revoked",
            "a-2: no version, missing",
        ] {
            assert!(text.contains(part), "{part} in {text}");
        }
    }

    #[test]
    fn a_cell_of_a_large_fleet_shows_its_troubled_instances() {
        let instances = (0..100).map(|number| {
            let condition = if number == 99 { "stopped" } else { "serving" };
            instance(&format!("a-{number}"), "web:1", condition)
        });
        let fleet = v1::Fleet {
            observed: true,
            total: 100,
            serving: 99,
            instances: instances.collect(),
            ..v1::Fleet::default()
        };
        let text = compact_grid(&fleet).into_string();
        assert_eq!(text.matches("data-panel").count(), COMPACT_MAX);
        assert!(text.contains("a-99: web:1, stopped") && text.contains("+88, 99 of 100"));
    }

    #[test]
    fn an_unobserved_fleet_is_not_shown_as_broken() {
        let fleet = v1::Fleet {
            total: 6,
            ..v1::Fleet::default()
        };
        for text in [full_grid(&fleet), compact_grid(&fleet)].map(Html::into_string) {
            assert!(
                text.contains("6 instances, current state unknown"),
                "{text}"
            );
        }
    }
}
