//! `/compare`: the commits, settings, packages and files that differ between two releases.

use maud::{Html, html};
use oast_proto::v1::insights_server::Insights;
use oast_proto::{release, v1};
use serde::Deserialize;
use tonic::{Code, Status};

use crate::api::ApiService;
use crate::web::page::PageContent;
use crate::web::teams::visitor::PageVisitor;
use crate::web::{commits, words};

/// The two releases. A revision can also be part of a name, as in `web:3+2`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(crate) struct ReleasePair {
    from: String,
    to: String,
    fleet: String,
    from_revision: u64,
    to_revision: u64,
}

/// A comparison does not change, so live updates load nothing.
pub(crate) async fn load_page(
    api: &ApiService,
    visitor: &PageVisitor,
    pair: &ReleasePair,
    whole: bool,
) -> Result<PageContent, Status> {
    // An unescaped plus sign in a URL arrives as a space.
    let name =
        |text: &str, revision| release::release_name(&text.trim().replace(' ', "+"), revision);
    let request = v1::CompareReleasesRequest {
        from: name(&pair.from, pair.from_revision),
        to: name(&pair.to, pair.to_revision),
        fleet: pair.fleet.trim().to_owned(),
    };
    let page = PageContent::new("Compare", "/images").with_still("filters", choice_form(&request));
    if !whole || request.from.is_empty() || request.to.is_empty() {
        return Ok(page);
    }
    let comparison = match api
        .insights
        .compare_releases(visitor.api_request(request))
        .await
    {
        Ok(comparison) => comparison.into_inner(),
        // Keep the form, so that a mistake can be corrected.
        Err(status) if is_mistake(&status) => {
            let problem =
                html! { p.problem role="alert" { "✖ " (words::render_message(status.message())) } };
            return Ok(page.with_still("problem", problem));
        }
        Err(status) => return Err(status),
    };
    Ok(page
        .with_still("releases", release_cards(&comparison))
        .with_still("commits", commit_section(&comparison))
        .with_still("settings", setting_section(&comparison))
        .with_still("packages", package_section(&comparison))
        .with_still("files", file_section(&comparison)))
}

fn is_mistake(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::NotFound | Code::InvalidArgument | Code::FailedPrecondition
    )
}

fn choice_form(request: &v1::CompareReleasesRequest) -> Html {
    let fields = [
        ("From", "from", &request.from),
        ("To", "to", &request.to),
        ("Fleet (for settings)", "fleet", &request.fleet),
    ];
    html! {
        h1 { "Compare releases" }
        form.filters action="/compare" {
            @for (label, name, value) in fields {
                label { span { (label) } input name=(name) value=(value) autocomplete="off" spellcheck="false"; }
            }
            button { "Compare" }
        }
        p.quiet { "Enter versions (" code { "web:3" } "), releases of a fleet (" code { "web:3+2" } ") or fleet names." }
    }
}

fn release_cards(comparison: &v1::ReleaseComparison) -> Html {
    html! {
        div.cards { @for (label, side) in [("From", &comparison.from), ("To", &comparison.to)] {
            @if let Some(side) = side { div.card {
                p {
                    span.quiet { (label) } " " (words::release_link(&side.version, side.revision))
                    @if !side.fleet.is_empty() { " in " a href={ "/fleets/" (side.fleet) } { (side.fleet) } }
                    span.quiet { ", " (words::format_bytes(side.disk_size)) " disk" }
                }
                @if let Some(commit) = &side.commit {
                    p { b { (commits::commit_title(commit)) } " " span.quiet { (commits::commit_byline(commit)) } }
                }
            } }
        } }
    }
}

fn commit_section(comparison: &v1::ReleaseComparison) -> Html {
    html! {
        h2 { "Commits" @if let Some(range) = &comparison.commits { " " span.count { (range.heading_counts()) } } }
        @match &comparison.commits {
            Some(range) => { (commits::commit_range_list(range)) }
            None => { p.quiet { (comparison.commits_note) } }
        }
    }
}

/// A part's heading, and its note or the statement that nothing differs.
fn section_heading(title: &str, count: usize, note: &str) -> Html {
    html! {
        h2 { (title) @if count > 0 { " " span.count { (words::format_count(count, "change")) } } }
        @if !note.is_empty() { p.quiet { (note) } } @else if count == 0 { p.quiet { "No changes." } }
    }
}

fn setting_section(comparison: &v1::ReleaseComparison) -> Html {
    let settings = &comparison.setting_values;
    html! {
        (section_heading("Settings", settings.len(), &comparison.settings_note))
        @if !settings.is_empty() { ul.card { @for setting in settings { li { (setting) } } } }
    }
}

fn package_section(comparison: &v1::ReleaseComparison) -> Html {
    let (packages, count) = (&comparison.packages, comparison.package_count as usize);
    html! {
        (section_heading("Packages", count, &comparison.packages_note))
        @if !packages.is_empty() { table.rows {
            thead { tr { th { "Change" } th { "Package" } th { "From" } th { "To" } } }
            tbody { @for package in packages { tr {
                td { (change_label(&package.change)) }
                td.wide { (package.name) " " span.quiet { (package.arch) } }
                @for (label, version) in [("From", &package.from), ("To", &package.to)] {
                    td.package-version data-label=(label) { @if !version.is_empty() { code { (version) } } }
                }
            } } }
        } }
        @if count > packages.len() { p.quiet { "Only the first " (packages.len()) " are shown." } }
    }
}

fn file_section(comparison: &v1::ReleaseComparison) -> Html {
    let (files, count) = (&comparison.files, comparison.file_count as usize);
    let is_partial = count > files.len() || !comparison.files_note.is_empty();
    html! {
        (section_heading("Files", count, &comparison.files_note))
        @if !files.is_empty() { table.rows {
            thead { tr { th { "Change" } th { "Path" } th.number { "Size" } } }
            tbody { @for file in files { tr {
                td { (change_label(&file.change)) }
                td.wide { code { (file.path) } @if !file.details.is_empty() { " " span.quiet { (file.details.join(", ")) } } }
                td.number data-label="Size" { (size_change(file)) }
            } } }
        } }
        @if count > files.len() { p.quiet { "Only the first " (files.len()) " are shown." } }
        @if is_partial { p.quiet { code { "oast image diff" } " downloads both disks and compares every file." } }
    }
}

fn change_label(change: &str) -> Html {
    let (sign, class) = match change {
        "added" => ("+", "good"),
        "removed" => ("−", "bad"),
        "downgraded" => ("↓", "wait"),
        "upgraded" => ("↑", "busy"),
        _ => ("~", "busy"),
    };
    html! { span.state.(class) { i aria-hidden="true" { (sign) } " " (change) } }
}

fn size_change(file: &v1::FileDifference) -> String {
    match (file.change.as_str(), file.from_size, file.to_size) {
        (_, 0, 0) => String::new(),
        ("changed", from, to) if from != to => {
            format!(
                "{} → {}",
                words::format_bytes(from),
                words::format_bytes(to)
            )
        }
        (_, from, to) => words::format_bytes(from.max(to)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_part_that_was_not_compared_never_claims_that_nothing_changed() {
        let mut comparison = v1::ReleaseComparison::default();
        let text_of = |comparison: &v1::ReleaseComparison| file_section(comparison).into_string();
        assert!(text_of(&comparison).contains("No changes."));
        comparison.files_note = "Files were not compared.".into();
        assert!(!text_of(&comparison).contains("No changes."));
        comparison.file_count = 3;
        comparison.files.push(v1::FileDifference {
            path: "/srv/<a>".into(),
            change: "changed".into(),
            details: vec!["content".into()],
            from_size: 4,
            to_size: 6,
        });
        let text = text_of(&comparison);
        for part in ["3 changes", "/srv/&lt;a&gt;", "4 B → 6 B", "first 1 are"] {
            assert!(text.contains(part), "{part} in {text}");
        }
    }
}
