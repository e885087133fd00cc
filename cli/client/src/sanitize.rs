//! Removes terminal control sequences from untrusted text.

/// Strips terminal control sequences from the text.
pub fn strip_control_sequences(text: &str) -> String {
    let stripped = anstream::adapter::strip_str(text).to_string();
    stripped
        .chars()
        .filter(|c| !is_terminal_control(*c) || *c == '\n')
        .collect()
}

/// Matches control characters, including C1, and bidirectional text controls.
fn is_terminal_control(c: char) -> bool {
    c.is_control() || matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}
