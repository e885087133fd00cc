//! Filters and pages for lists that grow with the farm.
//!
//! A page that holds a bounded number of items is drawn and refreshed as quickly on a large farm as
//! on a small one. Runs and rollouts are paged by the API instead.

use maud::{Html, html};
use serde::Deserialize;

use super::words;

/// Rows of a table on one page.
pub(super) const TABLE_ROWS: usize = 25;

/// The filter and page number from the URL.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(super) struct ListQuery {
    /// Words that an item's text must all contain, in any case.
    filter: String,
    /// Counted from 1. A number out of range selects the nearest page, because lists shrink.
    page: usize,
    /// Another parameter of the page, which the form and the links preserve.
    #[serde(skip)]
    preserved: Option<(&'static str, String)>,
}

/// The items on one page of a list.
#[derive(Debug)]
pub(super) struct ListPage<'a, T> {
    pub(super) items: Vec<&'a T>,
    query: &'a ListQuery,
    page_size: usize,
    /// Counted from 1.
    number: usize,
    matching: usize,
    total: usize,
}

impl ListQuery {
    pub(super) fn preserving(&self, name: &'static str, value: String) -> ListQuery {
        ListQuery {
            preserved: Some((name, value)),
            ..self.clone()
        }
    }

    /// Selects the requested page of the items whose `text` matches the filter.
    pub(super) fn select<'a, T>(
        &'a self,
        items: &'a [T],
        page_size: usize,
        text: impl Fn(&T) -> String,
    ) -> ListPage<'a, T> {
        let is_match = |item: &&T| self.matches(&text(item));
        let matching: Vec<&T> = match self.has_filter() {
            true => items.iter().filter(is_match).collect(),
            false => items.iter().collect(),
        };
        let last_page = matching.len().div_ceil(page_size).max(1);
        let number = self.page.clamp(1, last_page);
        let page = matching.chunks(page_size).nth(number - 1);
        ListPage {
            items: page.unwrap_or_default().to_vec(),
            query: self,
            page_size,
            number,
            matching: matching.len(),
            total: items.len(),
        }
    }

    pub(super) fn matches(&self, text: &str) -> bool {
        let (filter, text) = (self.filter.to_lowercase(), text.to_lowercase());
        filter.split_whitespace().all(|word| text.contains(word))
    }

    fn has_filter(&self) -> bool {
        !self.filter.trim().is_empty()
    }

    /// The relative URL of a page with the same filter.
    fn page_url(&self, number: usize) -> String {
        let number = number.to_string();
        let mut parameters = vec![("filter", self.filter.as_str()), ("page", &number)];
        if let Some((name, value)) = &self.preserved {
            parameters.push((name, value));
        }
        words::url_with_query("", &parameters)
    }
}

impl<T> ListPage<'_, T> {
    /// The filter and the links to other pages. A list that fits on one page needs neither.
    pub(super) fn controls(&self, placeholder: &str) -> Html {
        if self.total <= self.page_size && !self.query.has_filter() {
            return html! {};
        }
        html! {
            div.list-controls {
                form.filters {
                    input type="search" name="filter" value=(self.query.filter) aria-label="Filter"
                        placeholder=(placeholder) maxlength="255" autocomplete="off" spellcheck="false";
                    @if let Some((name, value)) = &self.query.preserved {
                        input type="hidden" name=(name) value=(value);
                    }
                    button { "Filter" }
                }
                (self.position())
            }
        }
    }

    /// Repeats the links below a list that has several pages.
    pub(super) fn footer(&self) -> Html {
        html! { @if self.matching > self.page_size { (self.position()) } }
    }

    fn position(&self) -> Html {
        let skipped = (self.number - 1) * self.page_size;
        let last = skipped + self.items.len();
        html! {
            p.list-position {
                @if self.number > 1 { a rel="prev" href=(self.query.page_url(self.number - 1)) { "Previous" } }
                span.quiet {
                    @if self.items.is_empty() { "No matches" }
                    @else { (skipped + 1) "–" (last) " of " (self.matching) }
                }
                @if last < self.matching { a rel="next" href=(self.query.page_url(self.number + 1)) { "Next" } }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FLEETS: [&str; 5] = ["pay web", "pay API", "shop web", "shop api", "shop cart"];

    fn query(filter: &str, page: usize) -> ListQuery {
        ListQuery {
            filter: filter.to_owned(),
            page,
            preserved: None,
        }
    }

    fn select(query: &ListQuery, page_size: usize) -> (Vec<&str>, String) {
        let page = query.select(&FLEETS, page_size, |fleet| (*fleet).to_owned());
        let controls = page.controls("Name").into_string();
        (page.items.into_iter().copied().collect(), controls)
    }

    #[test]
    fn the_pages_hold_each_item_once() {
        let queries = [1, 2, 3].map(|page| query("", page));
        let pages = queries.each_ref().map(|query| select(query, 2));
        let items: Vec<&str> = pages.iter().flat_map(|page| page.0.clone()).collect();
        assert_eq!(items, FLEETS);
        let [(_, first), _, (_, last)] = pages;
        assert!(first.contains("1–2 of 5") && !first.contains("Previous"));
        assert!(first.contains("href=\"?page=2\">Next"), "{first}");
        assert!(last.contains("5–5 of 5") && !last.contains("Next"));
    }

    #[test]
    fn a_page_number_out_of_range_selects_the_nearest_page() {
        assert_eq!(select(&query("", 0), 2).0, ["pay web", "pay API"]);
        assert_eq!(select(&query("", usize::MAX), 2).0, ["shop cart"]);
    }

    #[test]
    fn a_filter_requires_every_word_in_any_case() {
        assert_eq!(select(&query(" api  PAY ", 0), 2).0, ["pay API"]);
        let nothing = query("\"><b>", 3);
        let (items, controls) = select(&nothing, 9);
        assert!(items.is_empty());
        assert!(controls.contains("No matches") && !controls.contains("<b>"));
    }

    #[test]
    fn links_preserve_the_filter_and_the_other_parameter() {
        let query = query("shop ", 0).preserving("days", "7".to_owned());
        let (_, controls) = select(&query, 2);
        assert!(controls.contains("\"?filter=shop+&amp;page=2&amp;days=7\""));
        assert!(controls.contains("name=\"days\" value=\"7\""), "{controls}");
    }

    #[test]
    fn a_list_that_fits_has_no_controls() {
        assert_eq!(select(&query("", 0), 5), (FLEETS.to_vec(), String::new()));
    }
}
