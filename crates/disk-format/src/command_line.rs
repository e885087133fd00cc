//! The kernel's command line, and GRUB's syntax for it.

/// The longest command line that an x86-64 kernel takes whole.
pub const BYTES_MAX: usize = 2047;

/// The arguments that GRUB passes to the kernel for this text on its `linux` line. Its variables
/// are empty.
pub fn from_grub(text: &str) -> Vec<String> {
    let (mut words, mut word) = (Vec::new(), String::new());
    let mut quote = None;
    let mut characters = text.chars().peekable();
    while let Some(character) = characters.next() {
        match (character, quote) {
            (_, Some(open)) if character == open => quote = None,
            (_, Some('\'')) => word.push(character),
            ('"' | '\'', None) => quote = Some(character),
            ('\\', _) => word.extend(characters.next()),
            ('$', _) if characters.next_if_eq(&'{').is_some() => {
                while characters.next().is_some_and(|next| next != '}') {}
            }
            ('$', _) => {
                let is_name = |next: &char| next.is_ascii_alphanumeric() || *next == '_';
                while characters.next_if(is_name).is_some() {}
            }
            (_, None) if character.is_whitespace() => words.push(std::mem::take(&mut word)),
            _ => word.push(character),
        }
    }
    words.push(word);
    let words = words.into_iter().filter(|word| !word.is_empty());
    let words = words.map(|word| word.replace(char::is_control, " "));
    let quoted = words.map(|word| match word.contains(' ') && !word.contains('"') {
        true => format!("\"{word}\""),
        false => word,
    });
    quoted.collect()
}

/// The text with which GRUB passes this command line. It adds the quotes of spaces itself.
pub fn to_grub(command_line: &str) -> String {
    let mut is_quoted = false;
    let words = command_line.split(|character: char| {
        is_quoted ^= character == '"';
        character == ' ' && !is_quoted
    });
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"=,.:/_-+@%".contains(&byte);
    let words = words.map(|word| match word.bytes().all(is_plain) {
        true => word.to_owned(),
        false => format!("'{}'", word.replace('"', "").replace('\'', r"'\''")),
    });
    words.collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_are_split_and_unquoted_as_grub_does() {
        let text = "quiet  $vt_handoff ${extra} memmap=1G\\$4G\n'ds=nocloud;s=/seed' acpi_osi=\"Windows 2020\"";
        let words = [
            "quiet",
            "memmap=1G$4G",
            "ds=nocloud;s=/seed",
            "\"acpi_osi=Windows 2020\"",
        ];
        assert_eq!(from_grub(text), words);
        assert_eq!(from_grub(&to_grub(&words.join(" "))), words);
    }

    #[test]
    fn no_argument_becomes_a_command_of_the_menu() {
        assert_eq!(
            to_grub("console=ttyS0,115200n8 a;halt b=\"c d\" it's"),
            r"console=ttyS0,115200n8 'a;halt' 'b=c d' 'it'\''s'"
        );
    }
}
