//! Splits the text of an instruction, before any variable is expanded.

use crate::error::{InstructionResult, instruction_error};
use crate::pattern::take_char;

/// The first word, and the rest without surrounding blanks.
pub(crate) fn first_word(text: &str) -> (&str, &str) {
    let text = text.trim();
    let (word, rest) = text.split_once(char::is_whitespace).unwrap_or((text, ""));
    (word, rest.trim_start())
}

/// Splits at the blanks that are neither quoted nor escaped. The words keep quotes and escapes.
pub(crate) fn quoted_words(text: &str, escape: char) -> Vec<&str> {
    let mut words = Vec::new();
    let mut rest = text.trim_start();
    while !rest.is_empty() {
        let (word, later) = rest.split_at(word_length(rest, escape));
        words.push(word);
        rest = later.trim_start();
    }
    words
}

/// The length of the first word, in which blanks may be quoted or escaped.
pub(crate) fn word_length(text: &str, escape: char) -> usize {
    let mut quote = None;
    let mut chars = text.char_indices();
    while let Some((offset, next)) = chars.next() {
        match quote {
            None if next.is_whitespace() => return offset,
            None if next == '"' || next == '\'' => quote = Some(next),
            Some(open) if next == open => quote = None,
            None | Some('"') if next == escape => {
                chars.next();
            }
            _ => {}
        }
    }
    text.len()
}

/// Removes quotes and escape characters, and leaves variables as they are.
pub(crate) fn unquote_word(word: &str, escape: char) -> String {
    let (mut result, mut rest, mut quote) = (String::new(), word, None);
    while let Some(next) = take_char(&mut rest) {
        match quote {
            None if next == '"' || next == '\'' => quote = Some(next),
            Some(open) if next == open => quote = None,
            _ if next == escape => result.extend(take_char(&mut rest)),
            _ => result.push(next),
        }
    }
    result
}

/// The strings of a JSON array; none if the text is not JSON, and therefore in shell form.
pub(crate) fn json_list(text: &str) -> InstructionResult<Option<Vec<String>>> {
    let Ok(values) = serde_json::from_str::<Vec<serde_json::Value>>(text) else {
        return Ok(None);
    };
    let strings = values.iter().map(|value| value.as_str().map(str::to_owned));
    match strings.collect::<Option<Vec<String>>>() {
        Some(strings) if strings.iter().any(|one| one.contains('\0')) => {
            instruction_error("the list contains a NUL character", "remove `\\u0000`")
        }
        Some(strings) => Ok(Some(strings)),
        None => instruction_error(
            "the list contains an item that is not a string",
            "put every item in double quotes",
        ),
    }
}

/// The strings of a JSON array, or else the words between blanks.
pub(crate) fn json_or_words(text: &str) -> InstructionResult<Vec<String>> {
    let words = || text.split_whitespace().map(str::to_owned).collect();
    Ok(json_list(text)?.unwrap_or_else(words))
}
