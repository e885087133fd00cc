//! Passes values to PowerShell scripts and to programs, so that they arrive unchanged.
//!
//! Every value is written in ASCII. Windows PowerShell reads a file without a byte order mark in the
//! system's code page, and treats typographic quotes as quotes.

use std::fmt::{self, Write as _};

/// An argument of a script.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PowerShellValue {
    /// Any text.
    Text(String),
    /// An integer.
    Number(u64),
    /// A truth value.
    Flag(bool),
    /// An array.
    List(Vec<PowerShellValue>),
    /// A hash table.
    Table(Vec<(&'static str, PowerShellValue)>),
    /// Source code in parentheses or braces, which is not escaped.
    Code(String),
}

impl PowerShellValue {
    /// An array of these items, none of which may be an array itself.
    pub fn list<T: Into<PowerShellValue>>(items: impl IntoIterator<Item = T>) -> PowerShellValue {
        PowerShellValue::List(items.into_iter().map(Into::into).collect())
    }
}

impl From<&str> for PowerShellValue {
    fn from(text: &str) -> PowerShellValue {
        PowerShellValue::Text(text.to_owned())
    }
}

impl From<&String> for PowerShellValue {
    fn from(text: &String) -> PowerShellValue {
        PowerShellValue::Text(text.clone())
    }
}

impl From<String> for PowerShellValue {
    fn from(text: String) -> PowerShellValue {
        PowerShellValue::Text(text)
    }
}

impl From<u64> for PowerShellValue {
    fn from(number: u64) -> PowerShellValue {
        PowerShellValue::Number(number)
    }
}

impl From<bool> for PowerShellValue {
    fn from(flag: bool) -> PowerShellValue {
        PowerShellValue::Flag(flag)
    }
}

impl fmt::Display for PowerShellValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Text(text) => write_text(f, text),
            Self::Number(number) => write!(f, "{number}"),
            Self::Flag(flag) => write!(f, "${flag}"),
            Self::List(items) => {
                let items: Vec<String> = items.iter().map(ToString::to_string).collect();
                write!(f, "@({})", items.join(", "))
            }
            Self::Table(entries) => {
                let entry = |(name, value): &(&str, Self)| format!("{name} = {value}");
                let entries: Vec<String> = entries.iter().map(entry).collect();
                write!(f, "@{{ {} }}", entries.join("; "))
            }
            Self::Code(code) => f.write_str(code),
        }
    }
}

fn write_text(f: &mut fmt::Formatter<'_>, text: &str) -> fmt::Result {
    let is_plain = |unit: u16| (0x20..0x7f).contains(&unit);
    if text.encode_utf16().all(is_plain) {
        return write!(f, "'{}'", text.replace('\'', "''"));
    }
    f.write_str("([regex]::Unescape('")?;
    for unit in text.encode_utf16() {
        match u8::try_from(unit) {
            Ok(b'\'') => f.write_str("''")?,
            Ok(b'\\') => f.write_str(r"\\")?,
            Ok(b'\n') => f.write_str(r"\n")?,
            Ok(byte) if is_plain(unit) => f.write_char(char::from(byte))?,
            _ => write!(f, "\\u{unit:04x}")?,
        }
    }
    f.write_str("'))")
}

/// The statement that runs the text of a `.ps1` file with these parameters.
pub fn script_call(script: &str, parameters: &[(&str, PowerShellValue)]) -> String {
    let mut call = format!("& {{\n{script}}}");
    for (name, value) in parameters {
        let _ = write!(call, " -{name} {value}");
    }
    call + "\n"
}

/// The command line from which `CommandLineToArgvW` reads these arguments.
pub fn command_line(arguments: &[String]) -> String {
    let quote = |argument: &String| {
        if !argument.is_empty() && !argument.contains([' ', '\t', '\n', '"']) {
            return argument.clone();
        }
        // msiexec accepts only this form of a property. Other programs read the same from both.
        let is_name = |name: &str| name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_');
        let (start, value) = match argument.split_once('=') {
            Some((name, value)) if is_name(name) => (&argument[..=name.len()], value),
            _ => ("", argument.as_str()),
        };
        let (mut quoted, mut backslashes) = (format!("{start}\""), 0);
        for character in value.chars() {
            if character == '"' {
                quoted.push_str(&"\\".repeat(backslashes + 1));
            }
            backslashes = if character == '\\' {
                backslashes + 1
            } else {
                0
            };
            quoted.push(character);
        }
        format!("{quoted}{}\"", "\\".repeat(backslashes))
    };
    arguments.iter().map(quote).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_text_is_one_line_of_ascii() {
        let text = |text: &str| PowerShellValue::from(text).to_string();
        assert_eq!(text("it's $HOME `n"), "'it''s $HOME `n'");
        assert_eq!(
            text("’\r\n\\'🍺"),
            r"([regex]::Unescape('\u2019\u000d\n\\''\ud83c\udf7a'))"
        );
    }

    #[test]
    fn arguments_keep_their_spaces_quotes_and_final_backslashes() {
        let arguments = ["/qn", "", r"DIR=C:\a b\", r#"say \"hi""#].map(str::to_owned);
        assert_eq!(
            command_line(&arguments),
            r#"/qn "" DIR="C:\a b\\" "say \\\"hi\"""#
        );
    }
}
