//! Replaces secrets in output with `***`.

use std::collections::BTreeSet;

use oast_guest_protocol::GuestRelease;

const MASK: &[u8] = b"***";
/// Shorter texts are not masked: that would fill logs with asterisks, and reveal the text.
const SHORTEST: usize = 4;

/// The texts to mask, in sorted order. None contains a line break.
#[derive(Default)]
pub(crate) struct SecretMask {
    texts: Vec<Box<[u8]>>,
    /// Whether a text starts with this byte. Empty if there are no texts.
    first_bytes: Vec<bool>,
}

impl SecretMask {
    /// Masks each line of each secret, since the journal splits output into lines, and the forms
    /// that the worker has derived from the secrets.
    pub(crate) fn of(release: &GuestRelease) -> Self {
        let variables = release.variables.iter().filter(|variable| variable.secret);
        let files = release.files.iter().filter(|file| file.secret);
        let values = variables
            .map(|variable| variable.value.as_bytes())
            .chain(files.map(|file| &file.content.0[..]))
            .chain(release.masks.iter().map(|text| &text.0[..]));
        Self::new(values)
    }

    pub(crate) fn new<'a>(values: impl Iterator<Item = &'a [u8]>) -> Self {
        let texts: BTreeSet<&[u8]> = values
            .flat_map(|value| value.split(|byte| matches!(byte, b'\n' | b'\r' | 0)))
            .map(<[u8]>::trim_ascii)
            .filter(|line| line.len() >= SHORTEST)
            .collect();
        let mut first_bytes = vec![false; if texts.is_empty() { 0 } else { 256 }];
        for text in &texts {
            first_bytes[usize::from(text[0])] = true;
        }
        let texts = texts.into_iter().map(Box::from).collect();
        Self { texts, first_bytes }
    }

    /// Masks a complete text, and then cuts it to about `limit` bytes.
    pub(crate) fn line(&self, text: &[u8], limit: usize) -> String {
        let mut stream = MaskedStream::default();
        let mut masked = stream.push(self, text);
        masked.extend(stream.flush(self));
        if masked.len() > limit {
            masked.truncate(limit);
            masked.extend_from_slice(b" [cut]");
        }
        String::from_utf8_lossy(&masked).into_owned()
    }

    /// Returns the length of the longest text that `rest` starts with, and whether more input could
    /// complete another one.
    fn find(&self, rest: &[u8]) -> (usize, bool) {
        if self.first_bytes.get(usize::from(rest[0])) != Some(&true) {
            return (0, false);
        }
        let prefix = &rest[..rest.len().min(SHORTEST)];
        let first = self.texts.partition_point(|text| **text < *prefix);
        let candidates = self.texts[first..].iter();
        let (mut longest, mut is_partial) = (0, false);
        for text in candidates.take_while(|text| text.starts_with(prefix)) {
            if rest.starts_with(text) {
                longest = longest.max(text.len());
            } else {
                is_partial |= text.starts_with(rest);
            }
        }
        (longest, is_partial)
    }
}

/// Masks output that arrives in pieces, by holding back what may be the start of a secret.
#[derive(Default)]
pub(crate) struct MaskedStream {
    held: Vec<u8>,
    /// So many bytes at the start of `held` belong to a secret whose mask is already written.
    covered: usize,
}

impl MaskedStream {
    pub(crate) fn push(&mut self, mask: &SecretMask, bytes: &[u8]) -> Vec<u8> {
        self.held.extend_from_slice(bytes);
        self.drain(mask, false)
    }

    /// Returns what was held back.
    pub(crate) fn flush(&mut self, mask: &SecretMask) -> Vec<u8> {
        self.drain(mask, true)
    }

    fn drain(&mut self, mask: &SecretMask, is_complete: bool) -> Vec<u8> {
        let mut masked = Vec::with_capacity(self.held.len());
        let mut at = 0;
        while at < self.held.len() {
            let (length, is_partial) = mask.find(&self.held[at..]);
            if is_partial && !is_complete {
                break;
            }
            if at >= self.covered {
                masked.extend_from_slice(if length > 0 {
                    MASK
                } else {
                    &self.held[at..=at]
                });
            }
            self.covered = self.covered.max(at + length);
            at += 1;
        }
        self.held.drain(..at);
        self.covered = self.covered.saturating_sub(at);
        masked
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mask(values: &[&str]) -> SecretMask {
        SecretMask::new(values.iter().map(|value| value.as_bytes()))
    }

    #[test]
    fn secrets_are_masked_however_the_output_is_split() {
        let mask = mask(&["walnut-7", "nut-7 shell", "line one\r\n  line two\n", "ab"]);
        let text = b"a walnut-7 shell, walnut, walnut-7walnut-7 ab line two wal";
        for size in 1..=text.len() {
            let mut stream = MaskedStream::default();
            let pieces = text
                .chunks(size)
                .flat_map(|piece| stream.push(&mask, piece));
            let mut masked: Vec<u8> = pieces.collect();
            masked.extend(stream.flush(&mask));
            assert_eq!(masked, b"a ***, walnut, ****** ab *** wal", "{size}");
        }
    }

    #[test]
    fn a_long_line_is_cut_after_it_is_masked() {
        let line = mask(&["walnut-7"]).line(b"key walnut-7 and more", 8);
        assert_eq!(line, "key ***  [cut]");
    }
}
