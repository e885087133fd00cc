//! Keeps untrusted text from controlling the terminal.

/// Strips colours from the text, and escapes its other control characters.
pub fn strip_control_sequences(text: &str) -> String {
    oast_model::terminal::visible_text(text)
}

/// A reason or name inside a line. Its further lines are marked, so that none passes for Oast's own.
pub fn inline_text(text: &str) -> String {
    strip_control_sequences(text).replace('\n', "\n    | ")
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_second_line_of_a_reason_is_marked() {
        assert_eq!(
            super::inline_text("late\nStatus  succeeded"),
            "late\n    | Status  succeeded"
        );
    }
}
