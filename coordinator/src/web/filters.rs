//! Passes over rendered HTML, for rules that must hold on every page.
//!
//! Templates escape `<`, `>` and `"` in users' text, so these characters always belong to markup.

use oast_ledger::state::Ledger;
use oast_model::fleet::VersionRef;
use oast_model::terminal;

/// How [`super::words::version_link`] starts and ends a label.
const LABEL: (&str, &str) = ("<a class=\"version ", "</a>");
const REVOKED: &str = " <span class=\"state bad\">✖ revoked</span>";

/// Removes colours, and escapes other control characters and bidirectional overrides.
pub(super) fn without_controls(html: &str) -> String {
    terminal::visible_text(html)
}

/// Marks the label of every revoked version.
pub(super) fn mark_revoked(html: &str, ledger: &Ledger) -> String {
    mark_labels(html, |version| {
        let record = ledger.versions().get(version);
        record.is_some_and(|record| record.revoked.is_some())
    })
}

fn mark_labels(html: &str, is_revoked: impl Fn(&VersionRef) -> bool) -> String {
    let (start, end) = LABEL;
    let mut marked = String::with_capacity(html.len());
    for piece in html.split_inclusive(end) {
        marked.push_str(piece);
        let label = piece
            .strip_suffix(end)
            .and_then(|piece| piece.rsplit_once(start));
        let text = label.and_then(|(_, label)| label.split_once('>'));
        let version =
            text.and_then(|(_, release)| release.split('+').next()?.parse::<VersionRef>().ok());
        if version.is_some_and(|version| is_revoked(&version)) {
            marked.push_str(REVOKED);
        }
    }
    marked
}

#[cfg(test)]
mod tests {
    use maud::html;

    use super::*;
    use crate::web::words;

    #[test]
    fn control_characters_are_escaped_and_markup_stays() {
        let page = html! {
            p title="\u{1b}]0;open" { "a\u{1b}[31mb\u{1b}[0m\u{7}\u{202e} <é>\rc\u{1b}[" } "\n" b { "d" }
        };
        assert_eq!(
            without_controls(&page.into_string()),
            "<p title=\"\\u{1b}]0;open\">ab\\u{7}\\u{202e} &lt;é&gt;\\rc\\u{1b}[</p>\n<b>d</b>"
        );
    }

    #[test]
    fn a_release_of_a_revoked_version_is_marked() {
        let label = words::release_link("web:2", 3).into_string();
        assert!(mark_labels(&label, |version| version.number == 2).ends_with(REVOKED));
    }

    #[test]
    fn only_labels_of_revoked_versions_are_marked() {
        let labels = ["web:1", "pay/web:2", "web:3"];
        let page = html! {
            a href="/" { "web:2" } "<a class=\"version v2\">web:2</a>"
            @for label in labels { (words::version_link(label)) }
        };
        let marked = mark_labels(&page.into_string(), |version| version.number == 2);
        assert_eq!(marked.matches(REVOKED).count(), 1, "{marked}");
        assert!(
            marked.contains(&format!("pay/web:2</a>{REVOKED}")),
            "{marked}"
        );
    }
}
