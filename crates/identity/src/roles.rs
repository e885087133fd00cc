//! Farm-wide roles from the lists `admins`, `operators` and `viewers`.

use oast_ledger::state::{Ledger, ListedKind, ListedKinds, UserIdentity};
use oast_model::principal::{TeamRole, same_user};

use crate::config::OidcConfig;

const USER: &str = "user:";
const GROUP: &str = "group:";

/// The kind and name of an entry with a prefix.
fn split_prefix(entry: &str) -> Option<(ListedKind, &str)> {
    let user = entry
        .strip_prefix(USER)
        .map(|name| (ListedKind::User, name));
    user.or_else(|| Some((ListedKind::Group, entry.strip_prefix(GROUP)?)))
}

/// What an entry without a prefix looks like, and the other kind.
fn kinds_by_form(entry: &str) -> [ListedKind; 2] {
    match entry.contains('@') {
        true => [ListedKind::User, ListedKind::Group],
        false => [ListedKind::Group, ListedKind::User],
    }
}

fn kind_of(entry: &str, kinds: &ListedKinds) -> ListedKind {
    let [usual, _] = kinds_by_form(entry);
    kinds.get(entry).copied().unwrap_or(usual)
}

fn is_named(person: &UserIdentity, kind: ListedKind, name: &str) -> bool {
    match kind {
        ListedKind::User => same_user(name, &person.name),
        ListedKind::Group => person.groups.iter().any(|group| group == name),
    }
}

/// Whether an entry means a user. `matches_both` lets an entry without a prefix mean either kind.
fn entry_matches_user(
    entry: &str,
    person: &UserIdentity,
    kinds: &ListedKinds,
    matches_both: bool,
) -> bool {
    match split_prefix(entry) {
        Some((kind, name)) => is_named(person, kind, name),
        None if matches_both => {
            let mut both = kinds_by_form(entry).into_iter();
            both.any(|kind| is_named(person, kind, entry))
        }
        None => is_named(person, kind_of(entry, kinds), entry),
    }
}

impl OidcConfig {
    /// Each list with its key and role, the highest first.
    fn role_lists(&self) -> [(&'static str, &[String], TeamRole); 3] {
        [
            ("admins", &self.admins, TeamRole::Admin),
            ("operators", &self.operators, TeamRole::Operator),
            ("viewers", &self.viewers, TeamRole::Viewer),
        ]
    }

    /// The entries without a prefix, each with its list's key and role.
    fn bare_entries(&self) -> impl Iterator<Item = (&'static str, &String, TeamRole)> {
        let lists = self.role_lists().into_iter();
        let all =
            lists.flat_map(|(key, list, role)| list.iter().map(move |entry| (key, entry, role)));
        all.filter(|(_, entry, _)| split_prefix(entry).is_none())
    }

    /// The entries whose kind this sign-in settles. Earlier evidence can only confirm the kind that
    /// an entry looks like, so it never takes the role from that user or group.
    pub(crate) fn settled_by(&self, ledger: &Ledger, person: &UserIdentity) -> ListedKinds {
        let settled = ledger.farm().listed.as_ref();
        let is_open = |entry: &str| {
            ledger.settles_listed_kinds() && settled.is_none_or(|kinds| !kinds.contains_key(entry))
        };
        let open = self.bare_entries().filter(|(_, entry, _)| is_open(entry));
        let matches = open.filter_map(|(_, entry, _)| {
            let [usual, other] = kinds_by_form(entry);
            let is_usual = is_named(person, usual, entry) || ledger.knows_listed(usual, entry);
            let kind = match is_usual {
                true => usual,
                false => is_named(person, other, entry).then_some(other)?,
            };
            Some((entry.clone(), kind))
        });
        matches.collect()
    }

    /// A user's farm-wide role. Up to `before_upgrade`, entries without a prefix still match users
    /// and groups alike, which keeps that role and cannot raise it.
    pub(crate) fn farm_role(
        &self,
        person: &UserIdentity,
        kinds: &ListedKinds,
        before_upgrade: Option<TeamRole>,
    ) -> Option<TeamRole> {
        self.role_lists().into_iter().find_map(|(_, list, role)| {
            let matches_both = Some(role) <= before_upgrade;
            let is_listed = list
                .iter()
                .any(|entry| entry_matches_user(entry, person, kinds, matches_both));
            is_listed.then_some(role)
        })
    }

    /// One warning for each entry without a prefix.
    pub fn advice(&self) -> Vec<String> {
        let advice = self.bare_entries().map(|(key, entry, _)| {
            format!(
                "`{entry}` in `sign_in.{key}` could name a user or a group. Use `{USER}{entry}` or `{GROUP}{entry}` on every member."
            )
        });
        advice.collect()
    }

    /// Explains why an entry without a prefix does not give a user a higher role than they have.
    pub(crate) fn ambiguous_entry(
        &self,
        person: &UserIdentity,
        kinds: &ListedKinds,
    ) -> Option<String> {
        let (key, entry, _) = self.bare_entries().find(|(_, entry, role)| {
            Some(*role) > person.farm
                && entry_matches_user(entry, person, kinds, true)
                && !entry_matches_user(entry, person, kinds, false)
        })?;
        let (is, other_prefix) = match kind_of(entry, kinds) {
            ListedKind::User => ("user", GROUP),
            ListedKind::Group => ("group", USER),
        };
        Some(format!(
            "`{entry}` in `sign_in.{key}` is treated as a {is}; to change that, an administrator \
             must use `{other_prefix}{entry}`"
        ))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    static UNSETTLED: &ListedKinds = &ListedKinds::new();

    fn config(admin: &str) -> OidcConfig {
        let config =
            json!({ "issuer": "https://id.example", "client_id": "farm", "admins": [admin] });
        serde_json::from_value(config).expect("a configuration")
    }

    fn member_of(group: &str) -> UserIdentity {
        UserIdentity {
            groups: vec![group.into()],
            ..UserIdentity::new("somebody")
        }
    }

    #[test]
    fn an_entry_means_a_user_or_a_group_and_never_both() {
        for (entry, name, as_user, as_group) in [
            ("user:ann", "ann", true, false),
            ("user:ann", "ANN", true, false),
            ("user:ann", "user:ann", false, false),
            ("user:kate", "\u{212a}ate", false, false),
            ("group:ops", "ops", false, true),
            ("group:ops", "Ops", false, false),
            ("group:ops@example.com", "ops@example.com", false, true),
            ("group:acme:owners", "acme:owners", false, true),
            ("ops", "ops", false, true),
            ("ann@example.com", "ann@example.com", true, false),
        ] {
            let is_admin =
                |person: UserIdentity| config(entry).farm_role(&person, UNSETTLED, None).is_some();
            assert_eq!(is_admin(UserIdentity::new(name)), as_user, "{entry} {name}");
            assert_eq!(is_admin(member_of(name)), as_group, "{entry} {name}");
        }
    }

    #[test]
    fn a_role_from_before_the_upgrade_is_kept_while_it_is_listed_and_is_never_raised() {
        let (admin, ann) = (Some(TeamRole::Admin), UserIdentity::new("ann"));
        assert_eq!(config("ann").farm_role(&ann, UNSETTLED, admin), admin);
        let list = "ops@example.com";
        assert_eq!(
            config(list).farm_role(&member_of(list), UNSETTLED, admin),
            admin
        );
        assert_eq!(
            config("ann").farm_role(&ann, UNSETTLED, Some(TeamRole::Viewer)),
            None
        );
        assert_eq!(config("group:ann").farm_role(&ann, UNSETTLED, admin), None);
        assert_eq!(config("bob").farm_role(&ann, UNSETTLED, admin), None);
    }

    #[test]
    fn an_entry_without_a_prefix_is_reported_with_its_fix() {
        assert!(config("group:ops").advice().is_empty());
        let advice = config("ann").advice();
        assert!(advice[0].contains("`sign_in.admins` could name a user or a group"));
        let why = config("ann").ambiguous_entry(&UserIdentity::new("ann"), UNSETTLED);
        assert!(why.is_some_and(|why| why.ends_with("`user:ann`")));
        assert_eq!(
            config("ops").ambiguous_entry(&member_of("ops"), UNSETTLED),
            None
        );
    }

    #[test]
    fn an_entry_without_a_prefix_is_explained_to_a_user_with_a_lower_role() {
        let is_explained = |role: TeamRole| {
            let ann = UserIdentity {
                farm: Some(role),
                ..UserIdentity::new("ann")
            };
            config("ann").ambiguous_entry(&ann, UNSETTLED).is_some()
        };
        assert!(is_explained(TeamRole::Viewer));
        assert!(!is_explained(TeamRole::Admin));
    }
}
