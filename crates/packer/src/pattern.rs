//! Packer's patterns. Both of its languages have `*`, `?`, `[a-z]`, `{a,b}` and `\`.

use std::iter::Peekable;
use std::str::Chars;

use regex::Regex;

/// What a pattern selects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PatternLanguage {
    /// Paths, in `fileset`. Only a whole component `**` crosses a `/`, and `[^a]` negates.
    Files,
    /// Builds and post-processors, in `-only` and `-except`. `[!a]` negates.
    Names,
}

/// A well-formed pattern.
#[derive(Clone, Debug)]
pub(crate) struct PackerPattern(Regex);

impl PackerPattern {
    /// Parses a pattern, or says what is wrong with it.
    pub(crate) fn parse(text: &str, language: PatternLanguage) -> Result<Self, String> {
        let expression = match language {
            PatternLanguage::Files => translate_path(text),
            PatternLanguage::Names if text.starts_with('!') => {
                Err("begins with `!`, which does not negate it")
            }
            // A build's name as it is written may have expressions in braces.
            PatternLanguage::Names => translate_part(text, language)
                .map(|pattern| format!("{pattern}|{}", regex::escape(text))),
        };
        let compiled = expression.and_then(|expression| {
            Regex::new(&format!("(?s)^(?:{expression})$")).map_err(|_| "is too complex")
        });
        compiled
            .map(PackerPattern)
            .map_err(|why| format!("the pattern `{text}` {why}"))
    }

    pub(crate) fn matches(&self, text: &str) -> bool {
        self.0.is_match(text)
    }
}

/// What is wrong with a pattern of `only` or `except`, if anything.
pub fn build_pattern_error(text: &str) -> Option<String> {
    PackerPattern::parse(text, PatternLanguage::Names).err()
}

fn translate_path(text: &str) -> Result<String, &'static str> {
    let mut expression = String::new();
    let mut components = text.split('/').peekable();
    while let Some(component) = components.next() {
        let separator = components.peek().map_or("", |_| "/");
        match (component, separator) {
            ("**", "") => expression.push_str(".+"),
            ("**", _) => expression.push_str("(?:[^/]+/)*"),
            _ => expression.extend([
                &translate_part(component, PatternLanguage::Files)?,
                separator,
            ]),
        }
    }
    Ok(expression)
}

fn translate_part(text: &str, language: PatternLanguage) -> Result<String, &'static str> {
    let is_path = language == PatternLanguage::Files;
    let any = if is_path { "[^/]" } else { "." };
    let (mut expression, mut depth) = (String::new(), 0_usize);
    let mut rest = text.chars().peekable();
    while let Some(next) = rest.next() {
        match next {
            '*' => expression.extend([any, "*"]),
            '?' => expression.push_str(any),
            '[' => expression.push_str(&translate_class(&mut rest, is_path)?),
            '{' if is_path && depth > 0 => return Err("has nested braces, which Packer misreads"),
            '{' => {
                depth += 1;
                expression.push_str("(?:");
            }
            ',' if depth > 0 => expression.push('|'),
            '}' if depth > 0 => {
                depth -= 1;
                expression.push(')');
            }
            '\\' => expression.push_str(&quote_char(rest.next().ok_or("ends with `\\`")?)),
            other => expression.push_str(&quote_char(other)),
        }
    }
    match depth {
        0 => Ok(expression),
        _ if is_path => Err("has a `{` without `}` in the same component"),
        _ => Err("has a `{` without `}`"),
    }
}

/// Translates what follows a `[`.
fn translate_class(rest: &mut Peekable<Chars<'_>>, is_path: bool) -> Result<String, &'static str> {
    let member = |rest: &mut Peekable<Chars<'_>>| {
        match rest.next() {
            Some(']' | '-') => return Err("has an incomplete list or range in `[...]`"),
            Some('\\') => rest.next(),
            other => other,
        }
        .ok_or("has a `[` without `]`")
    };
    let is_negated = rest.next_if_eq(if is_path { &'^' } else { &'!' }).is_some();
    let mut class = String::from(if is_negated { "[[^" } else { "[[" });
    loop {
        let first = member(rest)?;
        let last = match rest.next_if_eq(&'-') {
            Some(_) => member(rest)?,
            None => first,
        };
        if last < first {
            return Err("has a range that ends before it begins");
        }
        class.extend([&quote_char(first), "-", &quote_char(last)]);
        if rest.next_if_eq(&']').is_some() {
            return Ok(class + if is_path { "]&&[^/]]" } else { "]]" });
        }
    }
}

fn quote_char(plain: char) -> String {
    regex::escape(plain.encode_utf8(&mut [0; 4]))
}
