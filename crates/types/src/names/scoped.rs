//! Names that are unique only within a team: those of images, fleets, repositories and tokens.
//!
//! The farm stores such an object under a key. The first team to use a name gets the bare name as
//! its key, and every other team gets `TEAM/NAME`. Output shows the key, and a key always resolves
//! to its own object. See `docs/design/access.md#names-and-owners`.

use std::borrow::Cow;

use super::{NameError, TeamName, check};
use crate::digest::Digest;

/// Characters of a qualified key that stay readable in its external name.
const READABLE_MAX: usize = 15;
/// Separates the readable part of an external name from its hash.
const HASH_MARK: &str = "-t";
/// Hex digits of that hash.
const HASH_DIGITS: usize = 12;

/// Splits `TEAM/NAME`. A bare name has no team.
pub fn split_team(text: &str) -> (Option<&str>, &str) {
    match text.split_once('/') {
        Some((team, name)) => (Some(team), name),
        None => (None, text),
    }
}

/// The name without its team.
pub fn strip_team(text: &str) -> &str {
    split_team(text).1
}

/// Checks that a text is `NAME` or `TEAM/NAME`.
pub fn check_scoped(text: &str) -> Result<(), NameError> {
    let (team, name) = split_team(text);
    team.into_iter().chain([name]).try_for_each(check)
}

/// The form of a key in directories, host names and cloud resources, such as
/// `pay-web-t0123456789ab` for `pay/web`. A bare key is its own external name.
pub fn external_name(key: &str) -> Cow<'_, str> {
    if !key.contains('/') {
        return Cow::Borrowed(key);
    }
    // Single hyphens only, because `--` ends a fleet's part of a machine's name.
    let words: Vec<&str> = key.split(['/', '-']).filter(|w| !w.is_empty()).collect();
    let readable: String = words.join("-").chars().take(READABLE_MAX).collect();
    let readable = readable.trim_end_matches('-');
    let hash = Digest::of(key.as_bytes()).to_string();
    Cow::Owned(format!("{readable}{HASH_MARK}{}", &hash[..HASH_DIGITS]))
}

/// Whether a name could be the external name of a qualified key. Such a name never becomes a bare
/// key, so no team can choose a name that collides with another team's resources.
pub fn looks_external(name: &str) -> bool {
    name.rsplit_once(HASH_MARK).is_some_and(|(_, hash)| {
        hash.len() == HASH_DIGITS && hash.bytes().all(|digit| digit.is_ascii_hexdigit())
    })
}

/// What a name means to a caller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NameLookup {
    /// The key of the one object that it means.
    Found(String),
    /// The caller must choose one of these keys.
    Choices(Vec<String>),
    /// The caller can see no such object.
    Missing,
}

/// Resolves a name among the objects that a caller can see, each given as its key and its team.
///
/// A caller with a farm-wide role has no team of its own, so its bare names mean only bare keys.
/// Otherwise a script that deletes `web` twice would delete a second team's object.
pub fn resolve_name<'a>(
    text: &str,
    visible: impl IntoIterator<Item = (&'a str, &'a str)>,
    is_farm_wide: bool,
) -> NameLookup {
    let (team, name) = split_team(text);
    let mut keys: Vec<&str> = visible
        .into_iter()
        .filter(|(key, owner)| strip_team(key) == name && team.is_none_or(|team| team == *owner))
        .map(|(key, _)| key)
        .collect();
    keys.sort_unstable();
    keys.dedup();
    match keys.as_slice() {
        [] => NameLookup::Missing,
        _ if keys.contains(&text) => NameLookup::Found(text.to_owned()),
        [only] if team.is_some() || !is_farm_wide => NameLookup::Found((*only).to_owned()),
        _ => NameLookup::Choices(keys.into_iter().map(str::to_owned).collect()),
    }
}

/// The message for [`NameLookup::Choices`].
pub fn describe_choices(kind: &str, text: &str, choices: &[String]) -> String {
    match choices {
        [only] => format!("there is no {kind} `{text}`, did you mean `{only}`?"),
        _ => format!(
            "several teams have the {kind} `{text}`: write one of `{}`",
            choices.join("`, `")
        ),
    }
}

/// Adds the methods of a key to name types.
macro_rules! scoped_names {
    ($($name:ident)*) => { $(
        impl super::$name {
            /// The name without its team.
            pub fn bare(&self) -> Self {
                match self.is_qualified() {
                    true => Self(strip_team(&self.0).into()),
                    false => self.clone(),
                }
            }

            /// The name as `TEAM/NAME`.
            pub fn qualified(&self, team: &TeamName) -> Self {
                Self(format!("{team}/{}", strip_team(&self.0)).into())
            }

            /// Whether it has the form `TEAM/NAME`.
            pub fn is_qualified(&self) -> bool {
                self.0.contains('/')
            }

            /// See [`external_name`].
            pub fn external(&self) -> Cow<'_, str> {
                external_name(&self.0)
            }
        }
    )* };
}

scoped_names!(ImageName FleetName RepositoryName);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scoped_name_has_at_most_one_team() {
        for valid in ["web", "pay/web"] {
            assert_eq!(check_scoped(valid), Ok(()), "{valid}");
        }
        for invalid in ["/web", "pay/", "a/b/c", "../web", "pay/.."] {
            assert!(check_scoped(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn external_names_are_distinct_labels_that_no_bare_key_can_have() {
        assert_eq!(external_name("web--a"), "web--a");
        let long = format!("{0}/{0}", "a".repeat(63));
        let keys = ["a/b-c", "a-b/c", "a/b--c", "fourteen-chars/web", &long];
        let mut names: Vec<_> = keys.iter().map(|key| external_name(key)).collect();
        for name in &names {
            assert_eq!(check(name), Ok(()), "{name}");
            assert!(looks_external(name) && !name.contains("--"), "{name}");
        }
        names.sort();
        names.dedup();
        assert_eq!(names.len(), keys.len());
        assert!(!looks_external("web-test") && !looks_external("web-0123456789ab"));
    }

    #[test]
    fn the_external_name_of_a_key_never_changes() {
        assert_eq!(external_name("pay/web"), "pay-web-tfcc0809baade");
    }
}
