//! Substitutes variables and removes quotes, as Docker does in the arguments of instructions.

use std::collections::BTreeMap;

use oast_model::document::reader::shorten_for_message;

use crate::error::{InstructionError, InstructionResult, instruction_error};
use crate::pattern::{PatternToken, match_ends, take_char, take_prefix};

/// The maximum size of a result, which is the limit of Linux for one argument or variable.
const RESULT_BYTES_MAX: usize = 128 << 10;
/// The longest value to which a pattern is applied, and the longest pattern.
const MATCHED_BYTES_MAX: (usize, usize) = (4096, 256);
/// The deepest nesting of `${...}`.
const DEPTH_MAX: usize = 32;

/// The variables that an instruction sees.
#[derive(Debug, Clone, Copy)]
pub(crate) struct VariableScope<'a> {
    /// None before the base's variables are known. A text that uses one is then only checked, and
    /// its error is deferred.
    pub values: Option<&'a BTreeMap<String, String>>,
    /// The Dockerfile's escape character.
    pub escape: char,
}

impl VariableScope<'_> {
    /// Expands one argument. Blanks in it stay.
    pub(crate) fn word(self, text: &str) -> InstructionResult<String> {
        self.expand(text, true)
    }

    /// Expands the content of a heredoc, in which quotes are ordinary characters.
    pub(crate) fn heredoc(self, text: &str) -> InstructionResult<String> {
        let scope = VariableScope {
            escape: '\\',
            ..self
        };
        scope.expand(text, false)
    }

    fn expand(self, text: &str, has_quotes: bool) -> InstructionResult<String> {
        let mut expander = WordExpander {
            scope: self,
            rest: text,
            has_quotes,
            depth: 0,
            limit: RESULT_BYTES_MAX.max(2 * text.len()),
            is_deferred: false,
        };
        let result = expander.until(None, false).map_err(|error| {
            let message = format!("`{}` {}", shorten_for_message(text), error.message);
            InstructionError { message, ..error }
        })?;
        match expander.is_deferred {
            true => Err(InstructionError {
                is_deferred: true,
                ..InstructionError::new("a variable is not known yet", "bake the stage")
            }),
            false => Ok(result),
        }
    }
}

/// Reads one text from left to right. Its errors continue a sentence that starts with the text.
struct WordExpander<'a> {
    scope: VariableScope<'a>,
    rest: &'a str,
    has_quotes: bool,
    depth: usize,
    limit: usize,
    is_deferred: bool,
}

impl<'a> WordExpander<'a> {
    /// Expands the text up to `end`, or all of it. A pattern keeps its escape characters.
    fn until(&mut self, end: Option<char>, is_pattern: bool) -> InstructionResult<String> {
        let mut result = String::new();
        while let Some(next) = take_char(&mut self.rest) {
            match next {
                _ if Some(next) == end => return Ok(result),
                '$' => self.variable(&mut result)?,
                '\'' if self.has_quotes => {
                    let Some((quoted, rest)) = self.rest.split_once('\'') else {
                        return unclosed_error('\'');
                    };
                    result.push_str(quoted);
                    self.rest = rest;
                }
                '"' if self.has_quotes => self.double_quoted(&mut result)?,
                _ if next == self.scope.escape => {
                    result.extend(is_pattern.then_some('\\'));
                    result.extend(take_char(&mut self.rest));
                }
                _ => result.push(next),
            }
        }
        end.map_or(Ok(result), unclosed_error)
    }

    fn double_quoted(&mut self, result: &mut String) -> InstructionResult<()> {
        let escape = self.scope.escape;
        while let Some(next) = take_char(&mut self.rest) {
            match next {
                '"' => return Ok(()),
                '$' => self.variable(result)?,
                _ if next == escape && self.rest.starts_with(['"', '$', escape]) => {
                    result.extend(take_char(&mut self.rest));
                }
                _ => result.push(next),
            }
        }
        unclosed_error('"')
    }

    /// Appends the value of the reference after a `$`.
    fn variable(&mut self, result: &mut String) -> InstructionResult<()> {
        if take_prefix(&mut self.rest, "{") {
            self.depth += 1;
            if self.depth > DEPTH_MAX {
                let message = format!("nests more than {DEPTH_MAX} substitutions");
                return instruction_error(message, "define the inner ones with ARG");
            }
            result.push_str(&self.substitution()?);
            self.depth -= 1;
        } else {
            match self.name() {
                "" => result.push('$'),
                name => result.push_str(self.value(name).unwrap_or_default()),
            }
        }
        self.check_length(result)
    }

    fn check_length(&self, result: &str) -> InstructionResult<()> {
        if result.len() > self.limit {
            let message = format!("expands to more than {} bytes", self.limit);
            return instruction_error(message, "keep long values in a file");
        }
        Ok(())
    }

    fn name(&mut self) -> &'a str {
        let rest = self.rest;
        let length = match rest.chars().next() {
            Some('@' | '*' | '#' | '?' | '-' | '$' | '!') => Some(1),
            Some('0'..='9') => rest.find(|next: char| !next.is_ascii_digit()),
            _ => rest.find(|next: char| !next.is_alphanumeric() && next != '_'),
        };
        let (name, rest) = rest.split_at(length.unwrap_or(rest.len()));
        self.rest = rest;
        name
    }

    fn value(&mut self, name: &str) -> Option<&'a str> {
        self.is_deferred |= self.scope.values.is_none();
        self.scope.values?.get(name).map(String::as_str)
    }

    /// Evaluates what follows `${`.
    fn substitution(&mut self) -> InstructionResult<String> {
        let name = self.name();
        let value = self.value(name);
        let text = value.unwrap_or_default();
        let has_colon = take_prefix(&mut self.rest, ":");
        let present = value.filter(|value| !has_colon || !value.is_empty());
        match (take_char(&mut self.rest), has_colon) {
            (None, _) => unclosed_error('}'),
            _ if name.is_empty() => instruction_error("has `${` without a name", "use `${NAME}`"),
            (Some('}'), false) => Ok(text.to_owned()),
            (Some('-'), _) => {
                let default = self.until(Some('}'), false)?;
                Ok(present.map_or(default, str::to_owned))
            }
            (Some('+'), _) => {
                let alternative = self.until(Some('}'), false)?;
                Ok(present.map(|_| alternative).unwrap_or_default())
            }
            (Some('?'), _) => {
                let note = self.until(Some('}'), false)?;
                if present.is_some() || self.is_deferred {
                    return Ok(text.to_owned());
                }
                let separator = if note.is_empty() { "" } else { ": " };
                let message = format!(
                    "requires a value for {name}{separator}{}",
                    shorten_for_message(&note)
                );
                instruction_error(
                    message,
                    "declare it with ARG, and set it in `dockerfile.args`",
                )
            }
            (Some('#'), false) => {
                let is_longest = take_prefix(&mut self.rest, "#");
                let ends = match_ends(&self.pattern('}', text)?, text);
                Ok(text[match_length(&ends, is_longest)..].to_owned())
            }
            (Some('%'), false) => {
                let is_longest = take_prefix(&mut self.rest, "%");
                let mut tokens = self.pattern('}', text)?;
                tokens.reverse();
                let ends = match_ends(&tokens, &text.chars().rev().collect::<String>());
                Ok(text[..text.len() - match_length(&ends, is_longest)].to_owned())
            }
            (Some('/'), false) => self.replace(text),
            _ => instruction_error(
                "has a substitution that Docker does not support",
                "use `:-`, `:+`, `:?`, `#`, `%` or `/`, or compute the value in RUN",
            ),
        }
    }

    /// Reads a pattern up to `end`, which is to be applied to `value`.
    fn pattern(&mut self, end: char, value: &str) -> InstructionResult<Vec<PatternToken>> {
        let pattern = self.until(Some(end), true)?;
        let (value_max, pattern_max) = MATCHED_BYTES_MAX;
        if value.len() > value_max || pattern.len() > pattern_max {
            let message = format!(
                "has a pattern of more than {pattern_max} bytes, or applies a pattern to more \
                 than {value_max} bytes"
            );
            return instruction_error(message, "compute the value in RUN");
        }
        let (mut tokens, mut rest) = (Vec::new(), pattern.as_str());
        while let Some(next) = take_char(&mut rest) {
            tokens.push(match next {
                '*' => PatternToken::AnyText,
                '?' => PatternToken::AnyChar,
                '\\' => PatternToken::Literal(take_char(&mut rest).unwrap_or('\\')),
                other => PatternToken::Literal(other),
            });
        }
        Ok(tokens)
    }

    /// Evaluates `PATTERN/TEXT}` or `/PATTERN/TEXT}`.
    fn replace(&mut self, value: &str) -> InstructionResult<String> {
        let is_global = take_prefix(&mut self.rest, "/");
        let tokens = self.pattern('/', value)?;
        let replacement = self.until(Some('}'), false)?;
        // If the part before the first `*` matches and the rest does not, no later start matches.
        let star = tokens.iter().position(|one| *one == PatternToken::AnyText);
        let head = &tokens[..star.unwrap_or(tokens.len())];
        let (mut result, mut rest) = (String::new(), value);
        while !rest.is_empty() {
            if match_ends(head, rest).is_empty() {
                result.extend(take_char(&mut rest));
                continue;
            }
            let Some(end @ 1..) = match_ends(&tokens, rest).pop() else {
                break;
            };
            result.push_str(&replacement);
            self.check_length(&result)?;
            rest = &rest[end..];
            if !is_global {
                break;
            }
        }
        Ok(result + rest)
    }
}

/// The length of the longest or shortest match; 0 without one.
fn match_length(ends: &[usize], is_longest: bool) -> usize {
    let end = if is_longest {
        ends.last()
    } else {
        ends.first()
    };
    end.copied().unwrap_or(0)
}

fn unclosed_error<T>(end: char) -> InstructionResult<T> {
    let hint = "add the closing character, or escape the opening character";
    instruction_error(format!("is missing a closing `{end}`"), hint)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn expand(text: &str) -> InstructionResult<String> {
        let values = [("A", "one"), ("E", ""), ("P", "a/b.tar.gz"), ("Q", "'$A'")];
        let values = values.map(|(name, value)| (name.to_owned(), value.to_owned()));
        let scope = VariableScope {
            values: Some(&BTreeMap::from(values)),
            escape: '\\',
        };
        scope.word(text)
    }

    #[test]
    fn words_expand_as_in_docker() {
        for (text, expected) in [
            ("$A ${A}x $Ax $", "one onex  $"),
            (r#"'$A' "$A" \$A "\$A \n" a\ b"#, r"$A one $A $A \n a b"),
            ("$Q", "'$A'"),
            ("${E:-d} ${E-d} ${U-d} ${A:-d}", "d  d one"),
            ("${E:+x} ${E+x} ${U+x} ${A:+<$A>}", " x  <one>"),
            ("${U:-${E:-\"a}b\"}}", "a}b"),
            ("${A:?} ${E?}", "one "),
            ("${P#*.} ${P##*.} ${P#x}", "tar.gz gz a/b.tar.gz"),
            ("${P%.*} ${P%%.*} ${P%?z}", "a/b.tar a/b a/b.tar."),
            (
                r"${P/./-} ${P//./-} ${P/\//_}",
                "a/b-tar.gz a/b-tar-gz a_b.tar.gz",
            ),
            ("${P/b*r/$A} ${P/b*x/y}", "a/one.gz a/b.tar.gz"),
            ("$1x $$ é$A", "x  éone"),
        ] {
            assert_eq!(expand(text).as_deref(), Ok(expected), "{text}");
        }
    }

    #[test]
    fn mistakes_are_explained() {
        let nested = "${U:-".repeat(1000);
        for (text, expected) in [
            ("'a", "is missing a closing `'`"),
            ("\"a", "is missing a closing `\"`"),
            ("${A", "is missing a closing `}`"),
            ("${}", "without a name"),
            ("${A:1:2}", "does not support"),
            ("${U:?set it}", "requires a value for U: set it"),
            (nested.as_str(), "nests more than"),
        ] {
            let error = expand(text).unwrap_err();
            assert!(error.message.contains(expected), "{text}: {error:?}");
        }
    }

    #[test]
    fn without_values_only_the_syntax_is_checked() {
        let scope = VariableScope {
            values: None,
            escape: '\\',
        };
        assert_eq!(scope.word("'$A'").as_deref(), Ok("$A"));
        assert!(scope.word("${A:?}").unwrap_err().is_deferred);
        assert!(!scope.word("$A ${B").unwrap_err().is_deferred);
    }
}
