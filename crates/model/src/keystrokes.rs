//! Parses keystrokes in the syntax of Packer's `boot_command`: `<esc><wait5>auto url=...<enter>`.
//!
//! Keys have QEMU's names (`QKeyCode` in the QMP reference), and the layout is US English. As in
//! Packer, text in `<` and `>` that is neither a pause nor a special key is typed literally.

use crate::units::TimeSpan;

/// The duration of a bare `<wait>`.
const WAIT: TimeSpan = TimeSpan::from_secs(1);
/// The longest pause.
const WAIT_MAX_MS: u64 = 60 * 60 * 1000;
/// The shifted characters of [`PLAIN`], in the same order.
const SHIFTED: &str = "~!@#$%^&*()_+{}|:\"<>?";
const PLAIN: &str = "`1234567890-=[]\\;',./";
/// The keys of [`PLAIN`].
const NAMES: [&str; 21] = [
    "grave_accent",
    "1",
    "2",
    "3",
    "4",
    "5",
    "6",
    "7",
    "8",
    "9",
    "0",
    "minus",
    "equal",
    "bracket_left",
    "bracket_right",
    "backslash",
    "semicolon",
    "apostrophe",
    "comma",
    "dot",
    "slash",
];
const LETTERS: [&str; 26] = [
    "a", "b", "c", "d", "e", "f", "g", "h", "i", "j", "k", "l", "m", "n", "o", "p", "q", "r", "s",
    "t", "u", "v", "w", "x", "y", "z",
];
/// Keys by their names in `<` and `>`, in lower case.
const SPECIAL: [(&str, &str); 40] = [
    ("bs", "backspace"),
    ("del", "delete"),
    ("down", "down"),
    ("end", "end"),
    ("enter", "ret"),
    ("esc", "esc"),
    ("f1", "f1"),
    ("f2", "f2"),
    ("f3", "f3"),
    ("f4", "f4"),
    ("f5", "f5"),
    ("f6", "f6"),
    ("f7", "f7"),
    ("f8", "f8"),
    ("f9", "f9"),
    ("f10", "f10"),
    ("f11", "f11"),
    ("f12", "f12"),
    ("home", "home"),
    ("insert", "insert"),
    ("left", "left"),
    ("leftalt", "alt"),
    ("leftctrl", "ctrl"),
    ("leftshift", "shift"),
    ("leftsuper", "meta_l"),
    ("menu", "menu"),
    ("pagedown", "pgdn"),
    ("pageup", "pgup"),
    ("return", "ret"),
    ("right", "right"),
    ("rightalt", "alt_r"),
    ("rightctrl", "ctrl_r"),
    ("rightshift", "shift_r"),
    ("rightsuper", "meta_r"),
    ("spacebar", "spc"),
    ("tab", "tab"),
    ("up", "up"),
    // Keys that open an installer's console.
    ("print", "print"),
    ("pause", "pause"),
    ("capslock", "caps_lock"),
];

/// One keyboard action.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyAction {
    /// Presses and releases a key.
    Key {
        /// The key's name.
        name: &'static str,
        /// Whether the shift key is held.
        shift: bool,
    },
    /// Presses and holds a key.
    Hold(&'static str),
    /// Releases a key.
    Release(&'static str),
    /// Pauses.
    Wait(TimeSpan),
}

/// Parses a keystroke sequence.
///
/// # Errors
/// The end of a sentence that reports an untypable character or a pause that is too long.
pub fn parse_keystrokes(text: &str) -> Result<Vec<KeyAction>, String> {
    let mut typed = Vec::new();
    let mut rest = text;
    while let Some(letter) = rest.chars().next() {
        let special = rest
            .strip_prefix('<')
            .and_then(|inner| inner.split_once('>'));
        if let Some((word, after)) = special
            && let Some(one) = special_of(word)?
        {
            typed.push(one);
            rest = after;
            continue;
        }
        rest = &rest[letter.len_utf8()..];
        // Packer does not type line breaks either.
        if !matches!(letter, '\n' | '\r' | '\t') {
            let (name, shift) = key_of(letter).ok_or_else(|| {
                format!("contains {letter:?}, which cannot be typed on the keyboard")
            })?;
            typed.push(KeyAction::Key { name, shift });
        }
    }
    Ok(typed)
}

fn special_of(word: &str) -> Result<Option<KeyAction>, String> {
    let lower = word.to_ascii_lowercase();
    let key_by_name = |name: &str| {
        let special = SPECIAL.iter().find(|(known, _)| *known == name);
        let letter = || {
            let mut letters = name.chars();
            let key = letters.next().and_then(key_of);
            key.filter(|_| letters.next().is_none())
                .map(|(name, _)| name)
        };
        special.map(|(_, key)| *key).or_else(letter)
    };
    if let Some(length) = lower.strip_prefix("wait") {
        return Ok(match length {
            "" => Some(KeyAction::Wait(WAIT)),
            length => parse_pause(length)?.map(KeyAction::Wait),
        });
    }
    if let Some(name) = lower.strip_suffix("on").and_then(key_by_name) {
        return Ok(Some(KeyAction::Hold(name)));
    }
    if let Some(name) = lower.strip_suffix("off").and_then(key_by_name) {
        return Ok(Some(KeyAction::Release(name)));
    }
    let special = SPECIAL.iter().find(|(known, _)| *known == lower);
    Ok(special.map(|(_, name)| KeyAction::Key { name, shift: false }))
}

/// Parses `5` (seconds), `10s`, `1m30s` or `500ms`. Returns `None` for any other text.
fn parse_pause(text: &str) -> Result<Option<TimeSpan>, String> {
    let mut milliseconds = 0_u64;
    let mut rest = text;
    while !rest.is_empty() {
        let digits = rest.len() - rest.trim_start_matches(|c: char| c.is_ascii_digit()).len();
        let Ok(number) = rest[..digits].parse::<u64>() else {
            return Ok(None);
        };
        rest = &rest[digits..];
        let letters = rest.find(|c: char| c.is_ascii_digit());
        let (unit, after) = rest.split_at(letters.unwrap_or(rest.len()));
        rest = after;
        let length = match unit {
            "ms" => 1,
            "" | "s" => 1000,
            "m" => 60_000,
            "h" => 3_600_000,
            _ => return Ok(None),
        };
        milliseconds = milliseconds.saturating_add(number.saturating_mul(length));
    }
    if milliseconds > WAIT_MAX_MS {
        return Err(format!("has a pause of {text}, but the limit is 1h"));
    }
    Ok(Some(TimeSpan::from_millis(milliseconds)))
}

/// Returns the key for a character, and whether it needs Shift.
fn key_of(letter: char) -> Option<(&'static str, bool)> {
    if letter == ' ' {
        return Some(("spc", false));
    }
    if letter.is_ascii_alphabetic() {
        let place = letter.to_ascii_lowercase() as usize - 'a' as usize;
        return Some((LETTERS[place], letter.is_ascii_uppercase()));
    }
    let plain = PLAIN.find(letter).map(|place| (NAMES[place], false));
    plain.or_else(|| SHIFTED.find(letter).map(|place| (NAMES[place], true)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(name: &'static str) -> KeyAction {
        KeyAction::Key { name, shift: false }
    }

    #[test]
    fn letters_keys_and_pauses_are_told_apart() {
        let found =
            parse_keystrokes("<Esc><wait>a=B\n<leftCtrlOn>x<leftCtrlOff><wait1m30s><enter>")
                .unwrap();
        let shifted = KeyAction::Key {
            name: "b",
            shift: true,
        };
        assert_eq!(
            found,
            [
                key("esc"),
                KeyAction::Wait(WAIT),
                key("a"),
                key("equal"),
                shifted,
                KeyAction::Hold("ctrl"),
                key("x"),
                KeyAction::Release("ctrl"),
                KeyAction::Wait(TimeSpan::from_secs(90)),
                key("ret"),
            ]
        );
    }

    #[test]
    fn every_letter_of_a_keyboard_has_a_key() {
        for letter in ' '..='~' {
            assert!(key_of(letter).is_some(), "{letter}");
        }
        assert_eq!(key_of('"'), Some(("apostrophe", true)));
        assert_eq!(key_of('?'), Some(("slash", true)));
        assert_eq!(key_of('~'), Some(("grave_accent", true)));
    }

    #[test]
    fn untypeable_characters_are_refused_and_unknown_key_names_are_typed_literally() {
        assert!(parse_keystrokes("ä").unwrap_err().contains("'ä'"));
        assert!(parse_keystrokes("<wait2h>").unwrap_err().contains("limit"));
        // A redirection, as in Packer.
        assert_eq!(parse_keystrokes("<y>").unwrap().len(), 3);
        assert_eq!(parse_keystrokes("<waiting>").unwrap().len(), 9);
    }
}
