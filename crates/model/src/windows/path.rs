//! File names and paths, as Microsoft's "Naming Files, Paths, and Namespaces" defines them.
//!
//! An error message continues a sentence that starts with the name or path.

use std::collections::BTreeMap;

/// Names of devices. An extension does not make them files.
const DEVICES: [&str; 4] = ["CON", "PRN", "AUX", "NUL"];
/// Names of devices that end in one digit.
const NUMBERED_DEVICES: [&str; 2] = ["COM", "LPT"];
const RESERVED_CHARACTERS: &str = "<>:\"/\\|?*";

/// Whether a path starts with a drive, as `C:\inetpub` and `C:/inetpub` do.
pub fn has_drive(path: &str) -> bool {
    matches!(path.as_bytes(), [drive, b':', b'\\' | b'/', ..] if drive.is_ascii_alphabetic())
}

/// Explains a path without a drive that was meant for Windows.
pub fn check_start(path: &str) -> Result<(), String> {
    let is_variable = path.starts_with('%') || path.to_ascii_lowercase().starts_with("$env:");
    let why = match path.as_bytes() {
        _ if is_variable => "starts with a variable, which is not expanded",
        [drive, b':', ..] if drive.is_ascii_alphabetic() => "has no backslash after its drive",
        [b'\\', ..] => "has no drive",
        _ => return Ok(()),
    };
    Err(format!(
        r"{why}: write the whole path in single quotes, such as 'C:\Program Files\Shop'"
    ))
}

/// The path with backslashes. One that starts with a slash is on `C:`.
pub fn native_path(path: &str) -> String {
    let drive = if path.starts_with('/') && !path.starts_with("//") {
        "C:"
    } else {
        ""
    };
    format!("{drive}{}", path.replace('/', "\\"))
}

/// Checks that Windows can store a file under exactly this name.
pub fn check_file_name(name: &str) -> Result<(), String> {
    let is_reserved = |c: &char| *c < ' ' || RESERVED_CHARACTERS.contains(*c);
    if let Some(character) = name.chars().find(is_reserved) {
        return Err(format!(
            "contains {character:?}, which Windows does not allow in a name"
        ));
    }
    if name.ends_with(['.', ' ']) {
        return Err("has a name that ends with a dot or a space, which Windows removes".to_owned());
    }
    let stem = name.split('.').next().unwrap_or_default().trim_end();
    let stem = stem.to_ascii_uppercase();
    let is_numbered = |device: &&str| {
        let number = stem.strip_prefix(device).unwrap_or_default();
        number.chars().count() == 1 && "123456789¹²³".contains(number)
    };
    match DEVICES.contains(&stem.as_str()) || NUMBERED_DEVICES.iter().any(is_numbered) {
        true => Err(format!(
            "uses the name {stem}, which Windows reserves for a device"
        )),
        false => Ok(()),
    }
}

/// Checks each name of a path, which may have a drive and either slash.
pub fn check_path(path: &str) -> Result<(), String> {
    let names = &path[if has_drive(path) { 2 } else { 0 }..];
    let mut names = names.split(['/', '\\']);
    names.try_for_each(|name| match name {
        "" | "." => Ok(()),
        ".." => Err("contains `..`".to_owned()),
        name => check_file_name(name),
    })
}

/// Checks that Windows can store all of these paths, whose separator is `/`, as distinct files. The
/// message is a whole sentence.
pub fn check_tree<'p>(paths: impl IntoIterator<Item = &'p str>) -> Result<(), String> {
    let mut spellings: BTreeMap<String, &str> = BTreeMap::new();
    for path in paths {
        let mut start = 0;
        for name in path.split('/') {
            let prefix = &path[..start + name.len()];
            start += name.len() + 1;
            if matches!(name, "" | ".") {
                continue;
            }
            check_file_name(name).map_err(|why| format!("`{}` {why}", path.escape_debug()))?;
            let first = *spellings.entry(prefix.to_lowercase()).or_insert(prefix);
            if first != prefix {
                return Err(format!(
                    "`{first}` and `{prefix}` differ only in case, so they are one file on Windows"
                ));
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserved_names_are_refused_with_any_extension_and_case() {
        for good in [r"C:\Program Files\Shop", "d:/com10/console.log", "/é/.env"] {
            assert_eq!(check_path(good), Ok(()), "{good}");
        }
        for (bad, cause) in [
            (r"C:\app\nul", "NUL"),
            ("C:/Aux.config/a", "AUX"),
            ("/lpt².txt", "LPT²"),
            ("C:/a/b:stream", "':'"),
            ("C:/a./b", "dot"),
            (r"C:\a\..\b", "`..`"),
        ] {
            assert!(check_path(bad).unwrap_err().contains(cause), "{bad}");
        }
    }

    #[test]
    fn files_and_directories_that_differ_only_in_case_are_refused() {
        assert_eq!(check_tree(["a/b", "a/c/", "a/c/B", "a/b"]), Ok(()));
        let clash = check_tree(["site/Ärger/a", "site/ärger/b"]).unwrap_err();
        assert!(
            clash.starts_with("`site/Ärger` and `site/ärger`"),
            "{clash}"
        );
        assert!(check_tree([r"site/a\b"]).is_err());
    }

    #[test]
    fn a_path_without_a_drive_is_on_the_system_drive() {
        assert_eq!(native_path("/inetpub/wwwroot/"), r"C:\inetpub\wwwroot\");
        assert_eq!(native_path("E:/a b"), r"E:\a b");
    }
}
