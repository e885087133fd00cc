//! The current content of a live page, and its diff against the browser's copy.
//!
//! An event is a JSON array of a part's id and either its whole text or, if that is much shorter,
//! its changed lines as `[number, text]`. Long parts have line breaks between their items, so if
//! ten of a thousand instances change, only ten short lines are sent.

use super::page::PageFragment;

/// The parts of a page after one refresh.
#[derive(Debug, Default)]
pub(super) struct PageFrame {
    /// Counts the refreshes that changed the page.
    pub(super) number: u64,
    parts: Vec<RenderedFragment>,
    /// The differences from the previous frame, as events.
    step: String,
}

#[derive(Debug)]
struct RenderedFragment {
    id: &'static str,
    html: String,
    /// The number of the frame in which it last changed.
    since: u64,
}

impl PageFrame {
    /// The next frame, or None if nothing changed.
    pub(super) fn next_frame(
        &self,
        parts: impl Iterator<Item = PageFragment>,
    ) -> Option<PageFrame> {
        let number = self.number + 1;
        let mut step = String::new();
        let parts = parts.map(|part| {
            let before = self.parts.iter().find(|before| before.id == part.id);
            let since = match before {
                Some(before) if before.html == part.html => before.since,
                Some(before) => {
                    step.push_str(&fragment_change_event(part.id, &before.html, &part.html));
                    number
                }
                None => {
                    step.push_str(&format_sse_event(part.id, &part.html));
                    number
                }
            };
            RenderedFragment {
                id: part.id,
                html: part.html,
                since,
            }
        });
        let parts = parts.collect();
        (!step.is_empty()).then_some(PageFrame {
            number,
            parts,
            step,
        })
    }

    /// The events for a browser that has the frame with this number, or 0 if it has none.
    pub(super) fn since(&self, number: u64) -> String {
        if number > 0 && number + 1 == self.number {
            return self.step.clone();
        }
        let missed = self.parts.iter().filter(|part| part.since > number);
        missed
            .map(|part| format_sse_event(part.id, &part.html))
            .collect()
    }
}

fn fragment_change_event(id: &str, before: &str, after: &str) -> String {
    let same = before.split('\n').count() == after.split('\n').count();
    let lines = before.split('\n').zip(after.split('\n')).enumerate();
    let changed = lines.filter(|(_, (before, after))| before != after);
    let changed: Vec<_> = changed
        .map(|(number, (_, after))| (number, after))
        .collect();
    let length: usize = changed.iter().map(|(_, text)| text.len()).sum();
    if same && length < after.len() / 2 {
        format_sse_event(id, &changed)
    } else {
        format_sse_event(id, after)
    }
}

fn format_sse_event(id: &str, change: impl serde::Serialize) -> String {
    // Compact JSON contains no line breaks, which would end the event.
    let data = serde_json::to_string(&(id, change)).expect("texts and numbers");
    format!("data: {data}\n\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn scene(before: &PageFrame, parts: &[(&'static str, &str)]) -> Option<PageFrame> {
        let parts = parts.iter().map(|(id, html)| PageFragment {
            id,
            html: (*html).to_owned(),
            still: false,
        });
        before.next_frame(parts)
    }

    #[test]
    fn a_current_client_gets_line_updates_and_a_lagging_one_gets_whole_parts() {
        let long = |middle: &str| format!("<b>\n{}\n{middle}\n</b>", "x".repeat(40));
        let first = scene(&PageFrame::default(), &[("a", "one"), ("b", &long("1"))]).unwrap();
        assert_eq!(first.since(0).lines().count(), 4, "two events");
        assert!(scene(&first, &[("a", "one"), ("b", &long("1"))]).is_none());
        let second = scene(&first, &[("a", "one"), ("b", &long("2"))]).unwrap();
        assert_eq!(second.since(1), "data: [\"b\",[[2,\"2\"]]]\n\n");
        assert_eq!(second.since(2), "");
        let third = scene(&second, &[("a", "two"), ("b", &long("2"))]).unwrap();
        assert_eq!(third.since(2), "data: [\"a\",\"two\"]\n\n");
        let whole = format_sse_event("b", long("2"));
        assert_eq!(third.since(1), format!("data: [\"a\",\"two\"]\n\n{whole}"));
        // Another number of lines is another text.
        let fourth = scene(&third, &[("a", "two"), ("b", "<b>\n</b>")]).unwrap();
        assert_eq!(fourth.since(3), "data: [\"b\",\"<b>\\n</b>\"]\n\n");
    }
}
