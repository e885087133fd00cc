//! A `Procfile`: the commands of an application's processes.

use super::recipe::AppRecipe;
use super::repository::RepositoryFiles;

/// The names and commands in the repository's `Procfile`.
pub(super) struct ProcfileEntries(Vec<(String, String)>);

impl ProcfileEntries {
    pub(super) fn read(files: &RepositoryFiles) -> ProcfileEntries {
        let text = files.text("Procfile");
        let entries = text.lines().filter_map(|line| {
            let (name, command) = line.split_once(':')?;
            let name = name.trim().to_lowercase().replace('_', "-");
            let is_entry = oast_model::names::PipelineName::new(name.as_str()).is_ok();
            (is_entry && !command.trim().is_empty()).then(|| (name, command.trim().to_owned()))
        });
        ProcfileEntries(entries.collect())
    }

    /// Says which entries a recipe with commands of its own leaves out.
    pub(super) fn note_unused(&self, recipe: &mut AppRecipe) {
        recipe.notes.extend(self.0.iter().map(|(name, command)| {
            format!(
                "the Procfile's `{name}: {}` is not used; compare it with `app` in the pipeline",
                command.escape_debug()
            )
        }));
    }

    pub(super) fn web(&self) -> Option<&str> {
        let web = self.0.iter().find(|(name, _)| name == "web");
        web.map(|(_, command)| command.as_str())
    }

    /// Makes `release` the migration, and each entry but `web` a further service.
    pub(super) fn add_others(&self, recipe: &mut AppRecipe, adapt: impl Fn(&str) -> String) {
        for (name, command) in &self.0 {
            match name.as_str() {
                "web" => {}
                "release" => recipe.migrate = Some(adapt(command)),
                _ => recipe.serve(name, adapt(command)),
            }
        }
    }
}
