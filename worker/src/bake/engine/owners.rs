//! Finds files whose owner a step could not keep, because this worker lacks the ID.

use camino::Utf8Path;
use oast_disk::layer::{LayerIndex, LayerNode, UnpackedLayer, stack};
use oast_sandbox::isolate::ID_MAX;

use super::SandboxBackend;
use crate::bake::steps::account::{NOBODY, id_limit};
use crate::runner::AttemptError;

/// Maximum size of an account file that is read.
const ACCOUNTS_BYTES_MAX: u64 = 4 << 20;

impl SandboxBackend<'_> {
    /// Fails a step whose layer has a wrong owner, and warns of new accounts that can own nothing.
    pub(super) async fn check_owners(
        &self,
        step: usize,
        index: &LayerIndex,
        upper: &Utf8Path,
    ) -> Result<(), AttemptError> {
        let highest = self.engine.step_context.launcher.idmap().highest_id();
        let (label, below) = (self.bake.label(step), self.below().await?);
        let wrong = |path: &str, id: u32| {
            let limit = id_limit(highest);
            AttemptError::failed(format!(
                "{label}: /{path} must be owned by ID {id}, but {limit}"
            ))
        };
        if highest < ID_MAX
            && let Some((path, id)) = lost_owner(index, &below, highest)
        {
            return Err(wrong(path, id));
        }
        for file in ["etc/passwd", "etc/group"] {
            let read = |index: &LayerIndex, root: &Utf8Path| match index.get(file)?.node {
                LayerNode::File { size, .. } if size <= ACCOUNTS_BYTES_MAX => {
                    std::fs::read_to_string(root.join(file)).ok()
                }
                _ => None,
            };
            let Some(text) = read(index, upper) else {
                continue;
            };
            let layer = stack::visible_entry(&below, file).map(|(position, _)| &below[position]);
            let before = layer.and_then(|layer| read(&layer.index, &layer.root));
            for account in large_accounts(&text, &before.unwrap_or_default(), highest) {
                let home = account.home.trim_matches('/');
                if index.get(home).is_some() && stack::visible_entry(&below, home).is_none() {
                    return Err(wrong(home, account.id));
                }
                let warning = format!(
                    "warning: `{}` in /{file} has ID {} and cannot own files, because {}",
                    account.name,
                    account.id,
                    id_limit(highest)
                );
                self.attempt.log.engine(label.number, warning);
            }
        }
        Ok(())
    }
}

/// A file that another worker gave a high ID, which this one showed to the step as `nobody`.
fn lost_owner<'a>(
    index: &'a LayerIndex,
    below: &[UnpackedLayer],
    highest: u32,
) -> Option<(&'a str, u32)> {
    let entries = index.entries().iter();
    let mut suspects = entries.filter(|entry| entry.uid == NOBODY || entry.gid == NOBODY);
    suspects.find_map(|entry| {
        let (_, before) = stack::visible_entry(below, &entry.path)?;
        let ids = [(entry.uid, before.uid), (entry.gid, before.gid)];
        let (_, id) = ids
            .into_iter()
            .find(|(now, id)| *now == NOBODY && *id > highest)?;
        Some((entry.path.as_str(), id))
    })
}

#[derive(Debug, PartialEq, Eq)]
struct LargeAccount<'a> {
    name: &'a str,
    id: u32,
    /// Empty for a group.
    home: &'a str,
}

/// The users or groups with an ID above `highest` that `before` does not have.
fn large_accounts<'a>(text: &'a str, before: &str, highest: u32) -> Vec<LargeAccount<'a>> {
    let accounts = text.lines().filter_map(|line| {
        let fields: Vec<&str> = line.split(':').collect();
        let home = fields.get(5).copied();
        let ids = fields.get(2..if home.is_some() { 4 } else { 3 })?;
        let mut ids = ids.iter().filter_map(|id| id.parse::<u32>().ok());
        let id = ids.find(|id| *id > highest)?;
        before
            .lines()
            .all(|known| known != line)
            .then(|| LargeAccount {
                name: fields[0],
                id,
                home: home.unwrap_or_default(),
            })
    });
    accounts.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_new_accounts_beyond_the_limit_are_reported() {
        let before = "old:x:70000:70000::/home/old:/bin/sh\n";
        let text = format!(
            "{before}app:x:65535:100::/srv:/bin/sh\nguest:x:1000:80000::/home/guest:/bin/sh\nstaff:x:90000:\nteam:x:50:99999\n"
        );
        let found = large_accounts(&text, before, 65_535).into_iter();
        let found: Vec<_> = found.map(|it| (it.name, it.id, it.home)).collect();
        assert_eq!(
            found,
            [("guest", 80_000, "/home/guest"), ("staff", 90_000, "")]
        );
    }
}
