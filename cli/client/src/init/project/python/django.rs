//! What the text of a Django project's settings shows.

use crate::init::pin;
use crate::init::repository::RepositoryFiles;

/// The lines of all files that may hold settings, without comments.
pub(super) struct DjangoSettings(Vec<String>);

impl DjangoSettings {
    pub(super) fn read(files: &RepositoryFiles) -> DjangoSettings {
        let mut sources = files.sources(&[".py"]);
        sources.retain(|path| path.contains("settings") || path.contains("conf"));
        let mut lines = Vec::new();
        for text in sources.iter().map(|path| files.text(path)) {
            lines.extend(pin::lines_without_comments(&text).map(str::to_owned));
        }
        DjangoSettings(lines)
    }

    /// The values that are assigned to a setting, as far as they are on its line.
    fn values(&self, name: &str) -> Vec<&str> {
        let assignments = self.0.iter().filter_map(|line| line.split_once('='));
        let own = assignments.filter(|(target, _)| target.trim_end() == name);
        own.map(|(_, value)| value.trim()).collect()
    }

    /// Whether they say where to collect static files.
    pub(super) fn has_static_root(&self) -> bool {
        let sets_it =
            |line: &String| line.starts_with("STATIC_ROOT") || line.contains("heroku.settings(");
        self.0.iter().any(sets_it)
    }

    /// Whether every value of `DEBUG` is true, or has that default.
    pub(super) fn debugs_by_default(&self) -> bool {
        let is_on = |value: &&str| {
            let default = value.trim_end_matches([')', '"', '\'']);
            default.ends_with("True") && !value.contains("==")
        };
        let values = self.values("DEBUG");
        !values.is_empty() && values.iter().all(is_on)
    }

    /// The names in `ALLOWED_HOSTS`, if that is one fixed list.
    fn fixed_hosts(&self) -> Option<Vec<&str>> {
        let [value] = self.values("ALLOWED_HOSTS")[..] else {
            return None;
        };
        let items = value.strip_prefix('[')?.strip_suffix(']')?.split(',');
        let names = items.filter_map(|item| {
            let name = item.trim().strip_prefix(['"', '\''])?;
            Some(name.strip_suffix(['"', '\''])?.trim_start_matches('.'))
        });
        Some(names.collect())
    }

    /// Whether Django certainly answers requests for every host name.
    pub(super) fn allows_any_host(&self) -> bool {
        self.fixed_hosts().is_some_and(|names| names.contains(&"*"))
    }

    /// A name in a fixed `ALLOWED_HOSTS` without `localhost`. Django answers other names with 400
    /// before it runs the application, so a broken version would pass its check.
    pub(super) fn allowed_host(&self) -> Option<String> {
        let names = self.fixed_hosts()?;
        let is_name = |name: &&&str| {
            let is_valid = |c: char| c.is_ascii_alphanumeric() || ".-".contains(c);
            !name.is_empty() && name.chars().all(is_valid)
        };
        let takes_localhost = names.contains(&"*") || names.contains(&"localhost");
        let name = names.iter().find(is_name).filter(|_| !takes_localhost)?;
        Some((*name).to_owned())
    }
}
