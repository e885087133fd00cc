//! Docker's wildcards: those of `COPY` sources, and the rules of `.dockerignore` and `--exclude`.
//!
//! Matching takes time proportional to the pattern's length times the text's, whatever the pattern.

use crate::path::clean;

/// The longest pattern.
const PATTERN_BYTES_MAX: usize = 1024;

/// A list of rules in the format of `.dockerignore`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PathPatterns {
    rules: Vec<PathRule>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct PathRule {
    /// Whether the rule starts with `!`.
    is_exception: bool,
    tokens: Vec<PatternToken>,
}

impl PathPatterns {
    /// Compiles the rules. The error names the first invalid one.
    pub fn new(rules: &[String]) -> Result<PathPatterns, String> {
        let rules = rules.iter().map(|rule| rule.trim());
        let rules = rules.filter(|rule| !rule.is_empty()).map(PathRule::new);
        Ok(PathPatterns {
            rules: rules.collect::<Result<_, _>>()?,
        })
    }

    /// Whether the rules exclude a path, which has no leading slash. The last rule that matches the
    /// path or one of its directories decides.
    pub fn matches(&self, path: &str) -> bool {
        let mut rules = self.rules.iter().rev();
        let deciding = rules.find(|rule| {
            let ends = match_ends(&rule.tokens, path);
            ends.iter()
                .any(|end| *end == path.len() || path[*end..].starts_with('/'))
        });
        !path.is_empty() && deciding.is_some_and(|rule| !rule.is_exception)
    }

    /// Whether a rule starts with `!`. If so, an excluded directory may hold files that are not.
    pub fn has_exceptions(&self) -> bool {
        self.rules.iter().any(|rule| rule.is_exception)
    }
}

impl PathRule {
    fn new(rule: &str) -> Result<PathRule, String> {
        let pattern = rule.strip_prefix('!').unwrap_or(rule).trim();
        if pattern.is_empty() {
            return Err("`!` must be followed by a pattern".to_owned());
        }
        if pattern.len() > PATTERN_BYTES_MAX {
            return Err(format!(
                "a pattern can be at most {PATTERN_BYTES_MAX} bytes"
            ));
        }
        // A rule for a path outside the context matches nothing in it.
        let pattern = match pattern.starts_with("../") {
            true => pattern.to_owned(),
            false => clean(pattern),
        };
        let tokens = path_tokens(&pattern).map_err(|why| format!("`{rule}` {why}"))?;
        Ok(PathRule {
            is_exception: rule.starts_with('!'),
            tokens,
        })
    }
}

/// Whether a source of `COPY` has `*`, `?` or `[`.
pub fn has_wildcard(text: &str) -> bool {
    let mut chars = text.chars();
    while let Some(next) = chars.next() {
        match next {
            '*' | '?' | '[' => return true,
            '\\' => {
                chars.next();
            }
            _ => {}
        }
    }
    false
}

/// Whether one component of a path matches a pattern. `*` also matches a leading dot, and an invalid
/// pattern matches nothing.
pub fn matches_name(pattern: &str, name: &str) -> bool {
    path_tokens(pattern).is_ok_and(|tokens| match_ends(&tokens, name).last() == Some(&name.len()))
}

/// Checks the syntax of a pattern. The error continues a sentence that starts with the pattern.
pub(crate) fn check_pattern(pattern: &str) -> Result<(), &'static str> {
    path_tokens(pattern).map(drop)
}

/// One element of a pattern.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum PatternToken {
    Literal(char),
    /// Any one character.
    AnyChar,
    /// One character of a name that is in the ranges or, if negated, outside them.
    Class {
        is_negated: bool,
        ranges: Vec<(char, char)>,
    },
    /// Any text without a slash.
    AnyName,
    /// Nothing, or any text that ends with a slash.
    AnyDirectories,
    /// Any text.
    AnyText,
}

impl PatternToken {
    fn accepts(&self, next: char) -> bool {
        match self {
            Self::Literal(own) => *own == next,
            Self::Class { is_negated, ranges } => {
                let mut ranges = ranges.iter();
                let is_listed = ranges.any(|(first, last)| (*first..=*last).contains(&next));
                next != '/' && is_listed != *is_negated
            }
            Self::AnyName => next != '/',
            Self::AnyChar | Self::AnyDirectories | Self::AnyText => true,
        }
    }
}

fn path_tokens(pattern: &str) -> Result<Vec<PatternToken>, &'static str> {
    let mut tokens = Vec::new();
    let mut rest = pattern;
    while let Some(next) = take_char(&mut rest) {
        tokens.push(match next {
            '*' if rest.starts_with('*') => {
                rest = &rest[1..];
                // Docker reads `**.log` as a suffix of the whole path.
                let is_suffix = tokens.is_empty() && !rest.starts_with('/') && !has_wildcard(rest);
                rest = rest.strip_prefix('/').unwrap_or(rest);
                match rest.is_empty() || is_suffix {
                    true => PatternToken::AnyText,
                    false => PatternToken::AnyDirectories,
                }
            }
            '*' => PatternToken::AnyName,
            '?' => PatternToken::Class {
                is_negated: true,
                ranges: Vec::new(),
            },
            '[' => parse_character_class(&mut rest).ok_or("has an empty or unclosed `[`")?,
            '\\' => PatternToken::Literal(take_char(&mut rest).ok_or("ends with a backslash")?),
            other => PatternToken::Literal(other),
        });
    }
    Ok(tokens)
}

/// Reads a character class after its `[`.
fn parse_character_class(rest: &mut &str) -> Option<PatternToken> {
    let member = |rest: &mut &str| match take_char(rest)? {
        '\\' => take_char(rest),
        ']' | '-' => None,
        other => Some(other),
    };
    let is_negated = take_prefix(rest, "^");
    let mut ranges = Vec::new();
    while ranges.is_empty() || !take_prefix(rest, "]") {
        let first = member(rest)?;
        let last = match take_prefix(rest, "-") {
            true => member(rest)?,
            false => first,
        };
        ranges.push((first, last));
    }
    Some(PatternToken::Class { is_negated, ranges })
}

/// Removes and returns the first character.
pub(crate) fn take_char(rest: &mut &str) -> Option<char> {
    let next = rest.chars().next()?;
    *rest = &rest[next.len_utf8()..];
    Some(next)
}

/// Removes a prefix, and returns whether it was there.
pub(crate) fn take_prefix(rest: &mut &str, prefix: &str) -> bool {
    let after = rest.strip_prefix(prefix);
    *rest = after.unwrap_or(rest);
    after.is_some()
}

/// The lengths of the prefixes of `text` that match, in ascending order.
pub(crate) fn match_ends(tokens: &[PatternToken], text: &str) -> Vec<usize> {
    // Most rules fail in their literal start, which needs no allocation.
    let (mut tokens, mut rest) = (tokens, text);
    while let [PatternToken::Literal(own), later @ ..] = tokens {
        if take_char(&mut rest) != Some(*own) {
            return Vec::new();
        }
        tokens = later;
    }
    let mut ends = vec![text.len() - rest.len()];
    for token in tokens {
        ends = token_end_offsets(token, text, &ends);
        if ends.is_empty() {
            break;
        }
    }
    ends
}

/// The offsets at which a token can end if it starts at one of `starts`. Both are ascending.
fn token_end_offsets(token: &PatternToken, text: &str, starts: &[usize]) -> Vec<usize> {
    let after = |start: usize| {
        let next = text[start..].chars().next()?;
        token.accepts(next).then_some(start + next.len_utf8())
    };
    let repeats = matches!(
        token,
        PatternToken::AnyName | PatternToken::AnyDirectories | PatternToken::AnyText
    );
    if !repeats {
        return starts.iter().copied().filter_map(after).collect();
    }
    let mut ends: Vec<usize> = Vec::new();
    for start in starts {
        if ends.last().is_none_or(|last| last < start) {
            ends.extend(std::iter::successors(Some(*start), |end| after(*end)));
        }
    }
    if *token == PatternToken::AnyDirectories {
        ends.retain(|end| text[..*end].ends_with('/') || starts.binary_search(end).is_ok());
    }
    ends
}

#[cfg(test)]
mod tests {
    use super::*;

    fn patterns(rules: &str) -> Result<PathPatterns, String> {
        let rules: Vec<String> = rules.split(' ').map(str::to_owned).collect();
        PathPatterns::new(&rules)
    }

    #[test]
    fn rules_exclude_what_docker_excludes() {
        for (rules, excluded, kept) in [
            ("logs", "logs logs/a/b", "logs2 app/logs"),
            ("/logs/ ./tmp", "logs/a tmp", "app/logs"),
            ("*.md", "a.md .md a.md/b", "docs/a.md a.mdx"),
            ("*/tmp*", "a/tmp a/tmp1/b", "tmp a/b/tmp"),
            ("tmp?", "tmp1 tmpé/x", "tmp tmp12 tmp/x"),
            ("**/*.o", "a.o a/b/c.o", "a.obj a/o"),
            ("**/cache", "cache a/b/cache/c", "a/nocache"),
            ("a/**/z", "a/z a/b/c/z", "a/bz b/a/z"),
            ("a/**", "a/b a/b/c", "a ab"),
            ("**.log", "a.log a/b.log", "a.logs"),
            ("[a-c]x [^a-z]y", "bx 1y", "dx ay"),
            (r"a\*", "a*", "ab"),
            (
                "*.md !README*.md README-old.md",
                "a.md README-old.md",
                "README.md",
            ),
            ("* !src src/*.bak", "a b/c src/a.bak", "src src/a.rs"),
            (
                "docs !docs/api/index.md",
                "docs docs/api docs/a",
                "docs/api/index.md",
            ),
            (". ../a", "", "a b"),
        ] {
            let compiled = patterns(rules).unwrap();
            for path in excluded.split_whitespace() {
                assert!(compiled.matches(path), "{rules} keeps {path}");
            }
            for path in kept.split(' ').chain([""]) {
                assert!(!compiled.matches(path), "{rules} excludes {path}");
            }
        }
    }

    #[test]
    fn invalid_rules_are_named() {
        for rule in ["!", "[", "[]", "a[b-", "a\\"] {
            assert!(patterns(rule).unwrap_err().contains(rule), "{rule}");
        }
    }

    #[test]
    fn a_name_matches_as_a_whole() {
        assert!(matches_name("package*.json", "package-lock.json"));
        assert!(matches_name("*", ".env"));
        assert!(matches_name("yarn.loc[k]", "yarn.lock"));
        assert!(!matches_name("*.js", "a.json"));
        assert!(!matches_name("[", "["));
        assert!(has_wildcard("a/b?") && !has_wildcard(r"a\*"));
    }

    #[test]
    fn many_stars_do_not_take_exponential_time() {
        let pattern = format!("{}b", "a*".repeat(200));
        assert!(!matches_name(&pattern, &"a".repeat(255)));
    }
}
