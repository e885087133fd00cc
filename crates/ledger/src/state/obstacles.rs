//! Collects everything that prevents a change, so that one refusal names it all.

use std::fmt::Display;

use super::CommandRejection;

/// Names that one line lists. The refusal must fit into a response header.
const NAMES_MAX: usize = 20;
/// Lines that one refusal has.
const LINES_MAX: usize = 30;

/// What prevents a change, one line each.
#[derive(Debug, Default)]
pub(super) struct Obstacles(Vec<String>);

impl Obstacles {
    pub(super) fn add(&mut self, line: String) {
        self.0.push(line);
    }

    /// Adds a line for objects of one kind, if there are any. `{}` in `fix` stands for a name.
    pub(super) fn add_all<N: Display>(
        &mut self,
        kind: &str,
        names: impl IntoIterator<Item = N>,
        fix: &str,
    ) {
        let names: Vec<String> = names.into_iter().map(|name| name.to_string()).collect();
        let placeholder = match names.as_slice() {
            [] => return,
            [only] => only.as_str(),
            _ => "NAME",
        };
        let fix = fix.replace("{}", placeholder);
        let first_names = names.iter().take(NAMES_MAX);
        let first_names: Vec<String> = first_names.map(|name| format!("`{name}`")).collect();
        let more = more_than(NAMES_MAX, names.len(), " ");
        self.add(format!("{kind} {}{more}: {fix}", first_names.join(", ")));
    }

    /// Refuses with `summary` and the list, unless that is empty.
    pub(super) fn check(self, summary: &str) -> Result<(), CommandRejection> {
        if self.0.is_empty() {
            return Ok(());
        }
        let more = more_than(LINES_MAX, self.0.len(), "\n- ");
        let lines = self.0[..self.0.len().min(LINES_MAX)].join("\n- ");
        let text = format!("{summary}:\n- {lines}{more}");
        Err(CommandRejection::WrongState(text))
    }
}

fn more_than(shown_count: usize, count: usize, separator: &str) -> String {
    match count.saturating_sub(shown_count) {
        0 => String::new(),
        more => format!("{separator}and {more} more"),
    }
}
