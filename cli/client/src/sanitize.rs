//! Keeps untrusted text from controlling the terminal.

/// Strips colours from the text, and escapes its other control characters.
pub fn strip_control_sequences(text: &str) -> String {
    oast_model::terminal::visible_text(text)
}

/// A reason or name inside a line. Its further lines are marked, so that none passes for Oast's own.
pub fn inline_text(text: &str) -> String {
    strip_control_sequences(text).replace('\n', "\n    | ")
}

/// A refusal, which can quote a user. Its further lines are marked, unless they are indented or listed.
pub fn refusal_text(text: &str) -> String {
    let mut marked = String::new();
    for line in strip_control_sequences(text).split_inclusive('\n') {
        if !marked.is_empty() && !line.starts_with([' ', '-', '\n']) {
            marked.push_str("    | ");
        }
        marked.push_str(line);
    }
    marked
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_refusal_keeps_its_list_and_marks_other_lines() {
        assert_eq!(
            super::refusal_text("2 problems:\n- frozen: a\rb\nResult  ok\n- open"),
            "2 problems:\n- frozen: a\\rb\n    | Result  ok\n- open"
        );
    }

    #[test]
    fn a_second_line_of_a_reason_is_marked() {
        assert_eq!(
            super::inline_text("late\nStatus  succeeded"),
            "late\n    | Status  succeeded"
        );
    }
}
