//! Matches a whole sentence against a template in the syntax of `format!`.

use super::decode_sentence;
use crate::fleet::VersionRef;
use crate::ids::{RunId, TaskId};
use crate::names::{FleetName, ImageName, InstanceName, TeamName, WorkerName};
use crate::reason::{EndReason, ReasonCode, UserRemark};
use crate::units::TimeSpan;

/// Most sentences that quote each other. Releases nest five.
const DEPTH_MAX: usize = 8;

/// The text of each of a template's fields.
pub(super) struct TemplateMatch<'t>(Vec<(&'static str, &'t str)>);

impl<'t> TemplateMatch<'t> {
    /// A field ends where the template's next words first occur, and the last words end the text.
    pub(super) fn of(template: &'static str, text: &'t str) -> Option<TemplateMatch<'t>> {
        let (words, mut next) = split_at_field(template);
        let mut rest = text.strip_prefix(words)?;
        let mut found = TemplateMatch(Vec::new());
        while let Some((name, template)) = next {
            let (words, value);
            (words, next) = split_at_field(template);
            let words = words.replace("{{", "{").replace("}}", "}");
            (value, rest) = match next {
                Some(_) => rest.split_once(&words)?,
                None => (rest.strip_suffix(&words)?, ""),
            };
            let leaves_quotes = words.starts_with('`') && value.contains('`');
            if leaves_quotes || found.text(name).is_some_and(|earlier| earlier != value) {
                return None;
            }
            found.0.push((name, value));
        }
        rest.is_empty().then_some(found)
    }

    pub(super) fn number(&self, name: &str) -> Option<f64> {
        self.text(name)?.parse().ok()
    }

    pub(super) fn pair(&self, count: &str, base: &str) -> Option<(f64, f64)> {
        self.number(count).zip(self.number(base))
    }

    pub(super) fn text(&self, name: &str) -> Option<&'t str> {
        self.0
            .iter()
            .find(|(own, _)| *own == name)
            .map(|(_, text)| *text)
    }
}

/// The words before the first field, then that field's name and what follows it.
fn split_at_field(template: &str) -> (&str, Option<(&str, &str)>) {
    let mut braces = template.match_indices('{').map(|(at, _)| at);
    match braces.find(|at| template[at + 1..].starts_with(char::is_alphabetic)) {
        Some(at) => (&template[..at], template[at + 1..].split_once('}')),
        None => (template, None),
    }
}

/// A value in a stored sentence.
pub(super) trait SentenceField: Sized + ToString {
    fn write(&self) -> String {
        self.to_string()
    }

    fn read(text: &str, depth: usize) -> Option<Self>;
}

macro_rules! parsed_fields {
    ($($kind:ty),*) => {
        $(impl SentenceField for $kind {
            fn read(text: &str, _: usize) -> Option<$kind> {
                text.parse().ok().filter(|value: &$kind| value.write() == text)
            }
        })*
    };
}

parsed_fields!(String, u16, u64, usize, TimeSpan, RunId, TaskId, VersionRef);
parsed_fields!(FleetName, ImageName, InstanceName, TeamName, WorkerName);

impl SentenceField for UserRemark {
    fn read(text: &str, _: usize) -> Option<UserRemark> {
        Some(match text.split_once(": ") {
            Some((user, note)) => UserRemark::new(user, Some(note)),
            None => UserRemark::new(text, None),
        })
    }
}

impl SentenceField for Box<EndReason> {
    fn write(&self) -> String {
        self.stable_text()
    }

    fn read(text: &str, depth: usize) -> Option<Box<EndReason>> {
        let code = (depth < DEPTH_MAX).then(|| decode_sentence(text, depth + 1));
        let quoted = || ReasonCode::WorkFailed {
            message: text.to_owned(),
        };
        Some(Box::new(code.flatten().unwrap_or_else(quoted).into()))
    }
}
