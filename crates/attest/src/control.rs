//! Parses Debian control files, such as the dpkg status and copyright files.

use std::collections::BTreeMap;

/// Parses the paragraphs of a control file. Field names are lowercased. Only the first line of a
/// multi-line field is kept, because callers need no more.
pub(crate) fn parse_stanzas(text: &str) -> Vec<BTreeMap<String, String>> {
    let mut stanzas = Vec::new();
    let mut stanza = BTreeMap::new();
    // The appended empty line closes the last stanza.
    for line in text.lines().chain([""]) {
        if line.trim().is_empty() {
            if !stanza.is_empty() {
                stanzas.push(std::mem::take(&mut stanza));
            }
        } else if !line.starts_with([' ', '\t', '#'])
            && let Some((name, value)) = line.split_once(':')
        {
            stanza
                .entry(name.to_ascii_lowercase())
                .or_insert_with(|| value.trim().to_owned());
        }
    }
    stanzas
}
