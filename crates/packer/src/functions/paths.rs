//! Files of the repository, and paths.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use super::{CallArguments, Result, read_file, read_text};
use crate::environment::resolve_file_path;
use crate::files::{FileKind, folder_of, join_path, normalize_path};
use crate::pattern::{PackerPattern, PatternLanguage};
use crate::value::{DeferredReference, DeferredValue, HclValue};

pub(super) fn abspath(args: &CallArguments<'_>) -> Result {
    // Only the repository is accessible, so its root is the root of every path.
    Ok(HclValue::Text(args.text(0)?.into_owned()))
}

pub(super) fn basename(args: &CallArguments<'_>) -> Result {
    let path = args.text(0)?;
    let trimmed = path.trim_end_matches('/');
    Ok(HclValue::from(match trimmed.rsplit('/').next() {
        _ if path.is_empty() => ".",
        _ if trimmed.is_empty() => "/",
        Some(last) => last,
        None => trimmed,
    }))
}

pub(super) fn dirname(args: &CallArguments<'_>) -> Result {
    let path = args.text(0)?;
    Ok(HclValue::from(match path.rsplit_once('/') {
        None => ".".to_owned(),
        Some((folder, _)) if folder.trim_matches('/').is_empty() && path.starts_with('/') => {
            "/".to_owned()
        }
        // Packer cleans the directory: no leading `./` and no trailing `/`.
        Some((folder, _)) => {
            let cleaned: Vec<&str> = folder
                .split('/')
                .filter(|part| !matches!(*part, "" | "."))
                .collect();
            let root = if folder.starts_with('/') { "/" } else { "" };
            match cleaned.as_slice() {
                [] => ".".to_owned(),
                parts => format!("{root}{}", parts.join("/")),
            }
        }
    }))
}

/// Returns the path unchanged; its consumer reports that a home directory is outside the
/// repository.
pub(super) fn pathexpand(args: &CallArguments<'_>) -> Result {
    Ok(HclValue::Text(args.text(0)?.into_owned()))
}

pub(super) fn file(args: &CallArguments<'_>) -> Result {
    let raw_path = args.text(0)?;
    if raw_path.starts_with(['/', '~']) {
        let wait = DeferredReference::Outside(format!("file({raw_path:?})"));
        return Ok(HclValue::Later(DeferredValue::of(wait)));
    }
    read_text(args.1, &args.text(0)?).map(HclValue::Text)
}

pub(super) fn filebase64(args: &CallArguments<'_>) -> Result {
    let bytes = read_file(args.1, &args.text(0)?)?;
    Ok(HclValue::Text(STANDARD.encode(bytes)))
}

pub(super) fn fileexists(args: &CallArguments<'_>) -> Result {
    let resolved_path = resolve_file_path(args.1, &args.text(0)?);
    let kind = resolved_path
        .ok()
        .and_then(|resolved_path| args.1.files.kind(&resolved_path));
    Ok(HclValue::Bool(kind == Some(FileKind::File)))
}

/// The files below a directory that match a pattern, relative to that directory.
pub(super) fn fileset(args: &CallArguments<'_>) -> Result {
    let folder = resolve_file_path(args.1, &args.text(0)?)?;
    let written = args.text(1)?;
    // Packer cleans the whole path, so a pattern can leave the directory.
    let whole = normalize_path(&join_path(&folder, &written));
    let whole = whole.ok_or_else(|| format!("the pattern `{written}` leaves the repository"))?;
    let (mut root, mut way_up) = (folder.as_str(), String::new());
    while !root.is_empty() && !whole.starts_with(&format!("{root}/")) {
        root = folder_of(root);
        way_up.push_str("../");
    }
    let inside = |folder: &str| folder.len() + usize::from(!folder.is_empty());
    let pattern = PackerPattern::parse(&whole[inside(root)..], PatternLanguage::Files)?;
    let files = args.1.files.below(root);
    let matches = |file: &&String| {
        file.get(inside(root)..)
            .is_some_and(|name| pattern.matches(name))
    };
    let relative = |file: &String| match file.strip_prefix(&format!("{folder}/")) {
        Some(name) => name.to_owned(),
        None => format!("{way_up}{}", &file[inside(root)..]),
    };
    let mut names: Vec<String> = files.iter().filter(matches).map(relative).collect();
    names.sort();
    Ok(HclValue::List(
        names.into_iter().map(HclValue::from).collect(),
    ))
}
