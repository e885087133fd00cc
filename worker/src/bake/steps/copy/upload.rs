//! A template's upload, which works like `scp -r` by its login user.

use oast_artifacts::SourceTree;
use oast_disk::layer::{LayerEntry, UnpackedLayer, stack};
use oast_disk_format::acl::is_acl;
use oast_model::pipeline::CopyFiles;
use oast_model::source::tree_path::{clean_path, join_path, last_name};

use super::CopyError;
use super::select::{SelectedPart, Selection, commit_files, missing_source_error};
use super::source::{SourceFiles, SourceNode};
use crate::bake::steps::account;
use crate::bake::steps::view::{LINKS_MAX, LayerView};

/// Links to directories multiply their content. No real upload has more paths than this.
const PATHS_MAX: usize = 500_000;

/// Selects the source, with each link replaced by what it leads to.
pub(super) fn select_files<'a>(
    copy: &CopyFiles,
    files: &SourceFiles<'a>,
) -> Result<Selection<'a>, CopyError> {
    let path = clean_path(&copy.from);
    if files.follow_parents(&path).is_none() && !path.is_empty() {
        return Err(missing_source_error(copy, files, &copy.from));
    }
    let (real, node) = follow_links(files, &path)?;
    let is_single_file = !node.is_folder();
    let mut part = Vec::new();
    match is_single_file {
        true => part.push((last_name(&path).to_owned(), node)),
        false => add_folder(files, &mut vec![real], "", &mut part)?,
    }
    Ok(Selection {
        parts: vec![part],
        is_single_file,
    })
}

/// Adds the last directory of `open` at `place`. The others are those whose links led to it.
fn add_folder<'a>(
    files: &SourceFiles<'a>,
    open: &mut Vec<String>,
    place: &str,
    part: &mut SelectedPart<'a>,
) -> Result<(), CopyError> {
    let folder = open.last().cloned().unwrap_or_default();
    part.push((place.to_owned(), SourceNode::Folder(None)));
    for (name, node) in files.below(&folder) {
        if node.link_target().is_none() {
            part.push((join_path(place, name), node));
            continue;
        }
        let link = join_path(&folder, name);
        let (real, node) = follow_links(files, &link)?;
        if !node.is_folder() {
            part.push((join_path(place, name), node));
        } else if open.contains(&real) || open.len() > LINKS_MAX as usize || part.len() > PATHS_MAX
        {
            return Err(bad_link(&link, "forms a loop"));
        } else {
            open.push(real);
            add_folder(files, open, &join_path(place, name), part)?;
            open.pop();
        }
    }
    Ok(())
}

/// Follows all links in a path. Unlike in an image, the root is not its own parent.
fn follow_links<'a>(
    files: &SourceFiles<'a>,
    path: &str,
) -> Result<(String, SourceNode<'a>), CopyError> {
    let leaves = || bad_link(path, "points outside the repository");
    let dangles = || bad_link(path, "has no target in the commit");
    let mut todo: Vec<&str> = path.split('/').rev().collect();
    let (mut resolved_path, mut links) = (String::new(), 0);
    while let Some(name) = todo.pop() {
        match name {
            "" | "." => continue,
            ".." if resolved_path.is_empty() => return Err(leaves()),
            ".." => {
                resolved_path.truncate(resolved_path.rfind('/').unwrap_or(0));
                continue;
            }
            _ => {}
        }
        let here = join_path(&resolved_path, name);
        links += match files.get(&here).ok_or_else(dangles)?.link_target() {
            Some(target) if target.starts_with('/') => return Err(leaves()),
            Some(target) => {
                todo.extend(target.split('/').rev());
                1
            }
            None => {
                resolved_path = here;
                0
            }
        };
        if links > LINKS_MAX {
            return Err(bad_link(path, "forms a loop"));
        }
    }
    let node = files.get(&resolved_path).ok_or_else(dangles)?;
    Ok((resolved_path, node))
}

fn bad_link(path: &str, why: &str) -> CopyError {
    CopyError::Selection(format!(
        "the link {path} {why}; uploads follow links, so commit the target or remove the link"
    ))
}

/// An upload's `to` as an absolute path.
///
/// # Errors
/// The image lacks its user.
pub fn upload_target(copy: &CopyFiles, below: &[UnpackedLayer]) -> Result<String, CopyError> {
    let Some(rest) = copy.to.strip_prefix('~') else {
        return Ok(copy.to.clone());
    };
    let home = match &copy.owner {
        Some(owner) => account::find_account(below, owner)?.home,
        None => "/root".to_owned(),
    };
    Ok(format!(
        "{}/{}",
        home.trim_end_matches('/'),
        rest.trim_start_matches('/')
    ))
}

/// The copy with the `to` that its selection goes to. Only that of an upload differs.
pub(super) fn with_resolved_target(
    copy: &CopyFiles,
    tree: &SourceTree,
    below: &[UnpackedLayer],
) -> Result<CopyFiles, CopyError> {
    let mut placed = copy.clone();
    if !copy.upload {
        return Ok(placed);
    }
    placed.to = upload_target(copy, below)?;
    let name = copy.from.rsplit('/').next().unwrap_or_default();
    let files = commit_files(copy, tree)?;
    let is_folder = files
        .follow(&copy.from)
        .is_some_and(|(_, node)| node.is_folder());
    if is_folder
        && !matches!(name, "" | ".")
        && LayerView(below).is_folder(placed.to.trim_matches('/'))?
    {
        placed.to = format!("{}/{name}", placed.to.trim_end_matches('/'));
    }
    Ok(placed)
}

/// Checks that an upload's user may write its destinations. Other copies pass.
///
/// # Errors
/// [`CopyError::Denied`], or the error that the copy itself would have.
pub fn check_upload(
    copy: &CopyFiles,
    tree: &SourceTree,
    below: &[UnpackedLayer],
) -> Result<(), CopyError> {
    let (true, Some(user)) = (copy.upload, &copy.owner) else {
        return Ok(());
    };
    let account = account::find_account(below, user)?;
    let mut groups = account::supplementary_groups(below, account.uid)?;
    groups.push(account.gid);
    let may_write = |entry: &LayerEntry| {
        let shift = match (entry.uid == account.uid, groups.contains(&entry.gid)) {
            (true, _) => 6,
            (false, true) => 3,
            (false, false) => 0,
        };
        // An ACL may grant more than the mode shows.
        let has_acl = entry.xattrs.iter().any(|xattr| is_acl(&xattr.name));
        account.uid == 0 || (entry.mode >> shift) & 0o2 != 0 || has_acl
    };
    let (view, to) = (
        LayerView(below),
        with_resolved_target(copy, tree, below)?.to,
    );
    let selection = select_files(copy, &commit_files(copy, tree)?)?;
    let is_inside =
        !selection.is_single_file || to.ends_with('/') || view.is_folder(to.trim_matches('/'))?;
    for (path, node) in selection.parts.iter().flatten() {
        let target = view.real_path(&if is_inside {
            format!("{to}/{path}")
        } else {
            to.clone()
        })?;
        let above: Vec<&str> = stack::ancestor_directories(&target).collect();
        let mut nearest = [target.as_str()]
            .into_iter()
            .chain(above.into_iter().rev())
            .chain([""]);
        if let Some((_, entry)) = nearest.find_map(|path| view.at(path))
            && !(node.is_folder() && entry.path == target)
            && !may_write(entry)
        {
            return Err(CopyError::Denied {
                user: user.clone(),
                path: format!("/{target}"),
            });
        }
    }
    Ok(())
}
