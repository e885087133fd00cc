//! Lays out tables and lists of facts so that they fit the terminal.
//!
//! A table that is too wide first loses its empty and optional columns. Its widest texts are then
//! wrapped between words, or truncated if its rules allow that. Names and IDs are never cut: if they
//! still do not fit, each row becomes a list of facts.

use std::fmt::Write as _;
use std::io::{self, IsTerminal as _};
use std::sync::OnceLock;

use oast_daemon::config::process_env;
use unicode_width::UnicodeWidthStr as _;

use crate::sanitize::strip_control_sequences;

/// Spaces between two columns.
const GAP: usize = 2;
/// Optional columns are hidden before a text gets narrower than this.
const TEXT_WIDTH_PREFERRED: usize = 20;
/// No text gets narrower than this.
const TEXT_WIDTH_MIN: usize = 12;
/// Marks a truncated text.
const ELLIPSIS: &str = "...";
/// The headings of the columns whose values are colored.
const STATE_HEADINGS: [&str; 3] = ["STATUS", "RESULT", "HEALTH"];

static STYLE: OnceLock<OutputStyle> = OnceLock::new();

/// What standard output can show.
#[derive(Clone, Copy, Debug, Default)]
struct OutputStyle {
    /// The number of columns, if it is limited.
    width: Option<usize>,
    has_color: bool,
}

/// Makes all later output fit the terminal, or `COLUMNS` if that is set. `is_wide` lifts the limit.
pub fn adapt_to_terminal(is_wide: bool) {
    let is_terminal = io::stdout().is_terminal();
    let configured = process_env("COLUMNS").and_then(|text| text.parse::<usize>().ok());
    let measured = is_terminal.then(|| crate::terminal::terminal_size().columns as usize);
    let width = configured.filter(|width| *width > 0).or(measured);
    STYLE.get_or_init(|| OutputStyle {
        width: width.filter(|_| !is_wide),
        has_color: is_terminal,
    });
}

fn current_style() -> OutputStyle {
    STYLE.get().copied().unwrap_or_default()
}

/// Whether the output is limited to fewer than this many columns.
pub fn is_narrower_than(columns: usize) -> bool {
    current_style().width.is_some_and(|width| width < columns)
}

/// What a table may leave out in a narrow terminal. Columns are named by their headings.
#[derive(Clone, Copy, Debug, Default)]
pub struct ColumnRules {
    /// The columns that may be hidden, the least important first.
    pub optional: &'static [&'static str],
    /// The columns that are truncated instead of wrapped.
    pub truncated: &'static [&'static str],
}

#[derive(Clone, Debug)]
struct TableColumn<'a> {
    heading: &'a str,
    cells: Vec<String>,
    width: usize,
    min_width: usize,
    is_truncated: bool,
}

impl<'a> TableColumn<'a> {
    fn new(heading: &'a str, cells: Vec<String>, is_truncated: bool) -> TableColumn<'a> {
        let lines = || cells.iter().flat_map(|cell| cell.lines());
        let width = lines().map(|line| line.width()).max().unwrap_or(0);
        let words = lines().flat_map(|line| line.split(' '));
        let longest_word = match is_truncated {
            true => 0,
            false => words.map(|word| word.width()).max().unwrap_or(0),
        };
        let min_width = longest_word.max(width.min(TEXT_WIDTH_MIN));
        TableColumn {
            heading,
            width: width.max(heading.width()).max(1),
            min_width: min_width.max(heading.width()).max(1),
            cells,
            is_truncated,
        }
    }

    fn preferred_width(&self) -> usize {
        self.min_width.max(self.width.min(TEXT_WIDTH_PREFERRED))
    }

    fn is_blank(&self) -> bool {
        !self.cells.is_empty() && self.cells.iter().all(|cell| is_blank_cell(cell))
    }

    fn cell_lines(&self, row: usize) -> Vec<String> {
        let lines = self.cells[row].lines();
        match self.is_truncated {
            true => lines.map(|line| truncate_line(line, self.width)).collect(),
            false => lines.flat_map(|line| wrap_line(line, self.width)).collect(),
        }
    }
}

fn is_blank_cell(cell: &str) -> bool {
    matches!(cell, "" | "-")
}

/// Renders a table without borders. It keeps every value.
pub fn format_table<const N: usize>(
    headings: [&str; N],
    rows: impl IntoIterator<Item = [String; N]>,
) -> String {
    table_with(ColumnRules::default(), headings, rows)
}

/// Renders a table that may leave out what `rules` allow.
pub fn table_with<const N: usize>(
    rules: ColumnRules,
    headings: [&str; N],
    rows: impl IntoIterator<Item = [String; N]>,
) -> String {
    let rows: Vec<Vec<String>> = rows.into_iter().map(Vec::from).collect();
    render_table(&headings, &rows, rules, current_style())
}

fn render_table(
    headings: &[&str],
    rows: &[Vec<String>],
    rules: ColumnRules,
    style: OutputStyle,
) -> String {
    let mut columns = Vec::new();
    for (index, heading) in headings.iter().enumerate() {
        let cells = rows
            .iter()
            .map(|row| {
                strip_control_sequences(&row[index])
                    .replace('\n', "\\n")
                    .replace('\t', "\\t")
            })
            .collect();
        let is_truncated = rules.truncated.contains(heading);
        columns.push(TableColumn::new(heading, cells, is_truncated));
    }
    let fitted = match style.width {
        Some(limit) => fit_columns(columns.clone(), rules.optional, limit),
        None => Some(columns.clone()),
    };
    let Some(columns) = fitted else {
        let records = (0..rows.len()).map(|row| render_record(&columns, row, style));
        return records.collect::<Vec<_>>().join("\n");
    };
    let mut text = String::new();
    let headings = columns.iter().map(|column| vec![column.heading.to_owned()]);
    push_row(&mut text, &columns, &headings.collect::<Vec<_>>(), false);
    for row in 0..rows.len() {
        let cells: Vec<_> = columns.iter().map(|it| it.cell_lines(row)).collect();
        push_row(&mut text, &columns, &cells, style.has_color);
    }
    text
}

/// Hides and narrows columns until they fit into `limit`. None if they cannot.
fn fit_columns<'a>(
    mut columns: Vec<TableColumn<'a>>,
    optional: &[&str],
    limit: usize,
) -> Option<Vec<TableColumn<'a>>> {
    if total_width(columns.iter().map(|column| column.width)) > limit {
        columns.retain(|column| !column.is_blank());
    }
    for heading in optional {
        if total_width(columns.iter().map(TableColumn::preferred_width)) > limit {
            columns.retain(|column| column.heading != *heading);
        }
    }
    while total_width(columns.iter().map(|column| column.width)) > limit {
        let flexible = columns.iter_mut().filter(|it| it.width > it.min_width);
        flexible.max_by_key(|column| column.width)?.width -= 1;
    }
    Some(columns)
}

fn total_width(widths: impl Iterator<Item = usize>) -> usize {
    let with_gaps: usize = widths.map(|width| width + GAP).sum();
    with_gaps.saturating_sub(GAP)
}

/// Appends one row, whose cells may have several lines.
fn push_row(
    text: &mut String,
    columns: &[TableColumn<'_>],
    cells: &[Vec<String>],
    has_color: bool,
) {
    let height = cells.iter().map(Vec::len).max().unwrap_or(0).max(1);
    for index in 0..height {
        let mut line = String::new();
        for (column, cell) in columns.iter().zip(cells) {
            let part = cell.get(index).map_or("", String::as_str);
            let is_state = has_color && STATE_HEADINGS.contains(&column.heading);
            let color = state_color(&cell.join("_").replace(' ', "_")).filter(|_| is_state);
            match color.filter(|_| !part.is_empty()) {
                // Writing to a String cannot fail.
                Some(color) => _ = write!(line, "\u{1b}[{color}m{part}\u{1b}[0m"),
                None => line.push_str(part),
            }
            line.push_str(&" ".repeat((column.width + GAP).saturating_sub(part.width())));
        }
        text.push_str(line.trim_end());
        text.push('\n');
    }
}

/// The ANSI color of a state that is good, bad or in need of attention.
fn state_color(state: &str) -> Option<u8> {
    match state {
        "succeeded" | "passed" | "healthy" => Some(32),
        "failed" | "errored" | "rolled_back" | "unhealthy" | "down" | "revoked" => Some(31),
        "paused" | "awaiting_approval" | "stalled" | "frozen" | "degraded" | "failing" => Some(33),
        _ => None,
    }
}

fn render_record(columns: &[TableColumn<'_>], row: usize, style: OutputStyle) -> String {
    let filled = columns.iter().filter(|it| !is_blank_cell(&it.cells[row]));
    let pairs: Vec<_> = filled
        .map(|it| (it.heading, it.cells[row].clone()))
        .collect();
    render_facts(&pairs, style)
}

/// Renders `label  value` lines with aligned labels, omitting empty values.
pub fn format_facts(pairs: &[(&str, String)]) -> String {
    render_facts(pairs, current_style())
}

fn render_facts(pairs: &[(&str, String)], style: OutputStyle) -> String {
    let filled = || pairs.iter().filter(|(_, value)| !value.is_empty());
    let width = filled().map(|(label, _)| label.len()).max().unwrap_or(0);
    let mut text = String::new();
    for (label, value) in filled() {
        let mut value = strip_control_sequences(value);
        if let Some(limit) = style.width {
            let room = limit.saturating_sub(width + GAP).max(TEXT_WIDTH_MIN);
            let lines: Vec<_> = value.lines().flat_map(|it| wrap_line(it, room)).collect();
            value = lines.join("\n");
        }
        // A further line must not pass for another fact.
        let value = value.replace('\n', &format!("\n{}", " ".repeat(width + GAP)));
        // Writing to a String cannot fail.
        let _ = writeln!(text, "{label:width$}  {value}");
    }
    text
}

/// Renders `prefix` and `text` as one line, or wraps the text below its start to fit the terminal.
pub fn prefixed_line(prefix: &str, text: &str) -> String {
    render_prefixed_line(prefix, text, current_style())
}

fn render_prefixed_line(prefix: &str, text: &str, style: OutputStyle) -> String {
    let indent = prefix.width();
    let room = style.width.map_or(usize::MAX, |limit| {
        limit.saturating_sub(indent).max(TEXT_WIDTH_MIN)
    });
    let lines = wrap_line(text, room).join(&format!("\n{}", " ".repeat(indent)));
    format!("{prefix}{lines}\n")
}

/// Breaks a line between words. A word that is longer than `width` stays whole.
fn wrap_line(line: &str, width: usize) -> Vec<String> {
    if line.width() <= width {
        return vec![line.to_owned()];
    }
    let mut lines: Vec<String> = Vec::new();
    for word in line.split(' ').filter(|word| !word.is_empty()) {
        match lines.last_mut() {
            Some(last) if last.width() + 1 + word.width() <= width => {
                last.push(' ');
                last.push_str(word);
            }
            _ => lines.push(word.to_owned()),
        }
    }
    lines
}

fn truncate_line(line: &str, width: usize) -> String {
    if line.width() <= width {
        return line.to_owned();
    }
    let mut start = String::new();
    for character in line.chars() {
        start.push(character);
        if start.width() + ELLIPSIS.len() > width {
            start.pop();
            break;
        }
    }
    format!("{}{ELLIPSIS}", start.trim_end())
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEADINGS: [&str; 5] = ["RUN", "STATUS", "TEAM", "TAG", "NOTE"];

    fn limited_to(width: usize) -> OutputStyle {
        OutputStyle {
            width: Some(width),
            has_color: false,
        }
    }

    fn render_example(note: &str, rules: ColumnRules, style: OutputStyle) -> String {
        let row = ["r-1", "failed", "payments", "-", note].map(str::to_owned);
        render_table(&HEADINGS, &[row.to_vec()], rules, style)
    }

    #[test]
    fn a_table_without_a_limit_keeps_every_column_and_has_no_trailing_space() {
        assert_eq!(
            render_example("", ColumnRules::default(), OutputStyle::default()),
            "RUN  STATUS  TEAM      TAG  NOTE\nr-1  failed  payments  -\n"
        );
    }

    #[test]
    fn a_narrow_table_hides_empty_columns_and_wraps_between_words() {
        let note = "the canary failed its HTTP gate";
        assert_eq!(
            render_example(note, ColumnRules::default(), limited_to(41)),
            "RUN  STATUS  TEAM      NOTE\n\
             r-1  failed  payments  the canary failed\n\
             \x20                      its HTTP gate\n"
        );
    }

    #[test]
    fn rules_hide_optional_columns_and_truncate_by_display_width() {
        let rules = ColumnRules {
            optional: &["TEAM"],
            truncated: &["NOTE"],
        };
        assert_eq!(
            render_example(&"界".repeat(20), rules, limited_to(30)),
            format!("RUN  STATUS  NOTE\nr-1  failed  {}...\n", "界".repeat(7))
        );
        assert!(render_example("short", rules, limited_to(30)).contains("payments"));
    }

    #[test]
    fn a_row_whose_names_do_not_fit_becomes_a_list_of_facts() {
        let digest = "f".repeat(32);
        assert_eq!(
            render_example(&digest, ColumnRules::default(), limited_to(40)),
            format!("RUN     r-1\nSTATUS  failed\nTEAM    payments\nNOTE    {digest}\n")
        );
    }

    #[test]
    fn only_states_are_colored_and_cells_cannot_control_the_terminal() {
        let style = OutputStyle {
            width: None,
            has_color: true,
        };
        assert_eq!(
            render_example("\u{1b}[2Jfailed", ColumnRules::default(), style),
            "RUN  STATUS  TEAM      TAG  NOTE\n\
             r-1  \u{1b}[31mfailed\u{1b}[0m  payments  -    \\u{1b}[2Jfailed\n"
        );
    }

    #[test]
    fn facts_omit_empty_values_and_wrap_below_their_value() {
        let pairs = [
            ("Run", "r-1".to_owned()),
            ("Repository", String::new()),
            ("Note", "the canary failed its gate".to_owned()),
        ];
        assert_eq!(
            format_facts(&pairs),
            "Run   r-1\nNote  the canary failed its gate\n"
        );
        assert_eq!(
            render_facts(&pairs, limited_to(24)),
            "Run   r-1\nNote  the canary failed\n      its gate\n"
        );
    }

    #[test]
    fn a_prefixed_line_wraps_below_its_text_only_if_the_width_is_limited() {
        let (prefix, digest) = ("verified: ", "a".repeat(64));
        let text = format!("the disk was signed: blake3 {digest}");
        assert_eq!(prefixed_line(prefix, &text), format!("{prefix}{text}\n"));
        assert_eq!(
            render_prefixed_line(prefix, &text, limited_to(80)),
            format!("verified: the disk was signed: blake3\n          {digest}\n")
        );
    }
}
