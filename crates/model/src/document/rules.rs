//! Validation rules for single strings: paths, globs, packages and URLs.
//!
//! An error message continues a sentence that starts with the string. Rules run when the file is
//! read and again after input substitution, because an input can make a valid string invalid.

use crate::document::DiagnosticCode;
use crate::document::image_reference::ImageReference;
use crate::document::yaml::is_odd_blank;
use crate::windows;

/// The maximum length of a path.
pub const PATH_BYTES_MAX: usize = 1024;
/// The maximum length of a command. A longer one belongs in a script file.
pub const COMMAND_BYTES_MAX: usize = 64 << 10;

/// The result of a validation, with a message on failure.
pub type RuleVerdict = Result<(), String>;

/// The rule that a string must follow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TextRule {
    /// A file or folder of the repository.
    Source,
    /// A file, folder or glob of the repository.
    SourceGlob,
    /// A glob of paths that a copy leaves out.
    Exclusion,
    /// An absolute path on Linux.
    Target,
    /// An absolute path in the image, which has a drive on Windows.
    ImagePath,
    /// A package name, optionally with `=version`.
    Package,
    /// A line of `sources.list`.
    SourceLine,
    /// `http://` or `https://`.
    Web,
    /// The URL of a package archive, which can also be `file:`.
    Archive,
    /// The name of a container image.
    Image,
    /// The path of a request.
    Request,
    /// The host of a request, optionally with a port.
    Host,
    /// The value of a request header.
    Header,
    /// A systemd unit.
    Unit,
    /// A command.
    Command,
    /// A query of a metrics or log service.
    Query,
    /// Keystrokes for an installer.
    Keys,
    /// Anything that is not empty.
    Filled,
    /// Anything.
    Any,
}

impl TextRule {
    /// Returns the diagnostic code for a violation.
    pub const fn code(self) -> DiagnosticCode {
        match self {
            Self::Source
            | Self::SourceGlob
            | Self::Exclusion
            | Self::Target
            | Self::ImagePath
            | Self::Request => DiagnosticCode::Path,
            Self::Web | Self::Archive | Self::Image | Self::Host => DiagnosticCode::Address,
            Self::Package
            | Self::SourceLine
            | Self::Header
            | Self::Unit
            | Self::Command
            | Self::Query
            | Self::Keys
            | Self::Filled
            | Self::Any => DiagnosticCode::Text,
        }
    }

    /// Validates a string.
    pub fn validate(self, text: &str) -> RuleVerdict {
        if text.contains('\0') {
            return Err("contains a NUL character".to_owned());
        }
        match self {
            Self::Source | Self::SourceGlob => check_source_path(text),
            Self::Exclusion => check_exclusion(text),
            Self::ImagePath if windows::has_drive(text) => {
                check_path_length(text).and_then(|()| windows::check_path(text))
            }
            Self::ImagePath => windows::check_start(text).and_then(|()| check_target_path(text)),
            Self::Target => check_target_path(text),
            Self::Package => check_package(text),
            Self::SourceLine => source_line(text),
            Self::Web => check_url(text, &["http://", "https://"]),
            Self::Archive => check_url(text, &["http://", "https://", "file:///"]),
            Self::Image => text.parse::<ImageReference>().map(drop),
            Self::Request => check_request_path(text),
            Self::Host => request_host(text),
            Self::Header if text.contains(char::is_control) => {
                Err("contains a line break or another control character".to_owned())
            }
            Self::Header => check_path_length(text),
            Self::Unit => check_unit_name(text),
            Self::Command if text.trim().is_empty() => Err("is empty".to_owned()),
            Self::Command if text.len() > COMMAND_BYTES_MAX => Err(format!(
                "is {} bytes long, but the limit is {COMMAND_BYTES_MAX}: move it into a script, \
                 and copy the script into the image",
                text.len()
            )),
            Self::Keys => crate::keystrokes::parse_keystrokes(text).map(drop),
            Self::Query | Self::Filled if text.trim().is_empty() => Err("is empty".to_owned()),
            Self::Command | Self::Query | Self::Filled | Self::Any => Ok(()),
        }
    }
}

fn check_path_length(text: &str) -> RuleVerdict {
    if text.len() > PATH_BYTES_MAX {
        return Err(format!("is longer than {PATH_BYTES_MAX} bytes"));
    }
    Ok(())
}

fn check_source_path(text: &str) -> RuleVerdict {
    check_path_length(text)?;
    if text.is_empty() {
        return Err("is empty: use `.` for the whole repository".to_owned());
    }
    if text.starts_with('/') {
        return Err("is absolute, but must be relative to the repository's root".to_owned());
    }
    if text.split('/').any(|part| part == "..") {
        return Err("uses `..` to point outside the repository".to_owned());
    }
    Ok(())
}

fn check_exclusion(text: &str) -> RuleVerdict {
    check_path_length(text)?;
    if text.starts_with('!') {
        return Err(
            "begins with `!`, which is not supported: use a second `copy` for the files that you \
             want to keep"
                .to_owned(),
        );
    }
    if text.starts_with('/') || text.split('/').any(|part| part == "..") {
        return Err(
            "is not a path below `to`: use a path relative to `to`, such as `docs` or `**/*.map`"
                .to_owned(),
        );
    }
    if text.split('/').all(|part| matches!(part, "" | ".")) {
        return Err("does not specify a file or directory below `to`".to_owned());
    }
    Ok(())
}

fn check_target_path(text: &str) -> RuleVerdict {
    check_path_length(text)?;
    if !text.starts_with('/') {
        return Err("is not absolute: a path in the image must start with `/`".to_owned());
    }
    if text.split('/').any(|part| part == "..") {
        return Err("contains `..`".to_owned());
    }
    Ok(())
}

fn check_package(text: &str) -> RuleVerdict {
    let (name, version) = text.split_once('=').unwrap_or((text, "0"));
    let (name, arch) = name.split_once(':').unwrap_or((name, "any"));
    let first = name.starts_with(|c: char| c.is_ascii_lowercase() || c.is_ascii_digit());
    let rest = name
        .bytes()
        .all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b"+-.".contains(&b));
    let version = !version.is_empty()
        && version
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || b"+-.~:".contains(&b));
    let arch = !arch.is_empty() && arch.bytes().all(|b| b.is_ascii_alphanumeric());
    if first && rest && version && arch && name.len() > 1 {
        return Ok(());
    }
    Err(
        "is not a valid package name: use a form such as nginx-light or nginx-light=1.22.1-9"
            .to_owned(),
    )
}

fn source_line(text: &str) -> RuleVerdict {
    if text.lines().count() > 1 {
        return Err("spans multiple lines: make each line a separate item".to_owned());
    }
    if text.starts_with("deb ") || text.starts_with("deb-src ") {
        return Ok(());
    }
    Err("is not a valid sources.list entry: use `deb URL SUITE COMPONENTS`".to_owned())
}

fn check_url(text: &str, schemes: &[&str]) -> RuleVerdict {
    if text.chars().any(|c| c.is_whitespace() || c.is_control()) {
        return Err("contains a space".to_owned());
    }
    let Some(rest) = schemes.iter().find_map(|scheme| text.strip_prefix(scheme)) else {
        return Err(format!("must start with {}", schemes.join(" or ")));
    };
    let host = rest.split('/').next().unwrap_or_default();
    if host.contains('@') {
        return Err("contains credentials: store them in a secret".to_owned());
    }
    if rest.is_empty() || (host.is_empty() && !text.starts_with("file:")) {
        return Err("has no host".to_owned());
    }
    Ok(())
}

fn check_request_path(text: &str) -> RuleVerdict {
    check_path_length(text)?;
    if !text.starts_with('/') {
        return Err("must start with `/`".to_owned());
    }
    if text
        .chars()
        .any(|c| c.is_whitespace() || c.is_control() || c == '#')
    {
        return Err("contains a space or `#`".to_owned());
    }
    Ok(())
}

fn request_host(text: &str) -> RuleVerdict {
    check_path_length(text)?;
    let name = match text.rsplit_once(':') {
        Some((name, port)) if port.parse::<u16>().is_ok() => name,
        _ => text,
    };
    let is_label = |label: &str| {
        let is_plain = |b: u8| b.is_ascii_alphanumeric() || b"-_".contains(&b);
        !label.is_empty() && label.bytes().all(is_plain)
    };
    let in_brackets = name
        .strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'));
    let is_valid = match in_brackets {
        Some(address) => address.parse::<std::net::Ipv6Addr>().is_ok(),
        None => name.split('.').all(is_label),
    };
    match is_valid {
        true => Ok(()),
        false => Err("is not a valid host name: use a name such as shop.example.com".to_owned()),
    }
}

fn check_unit_name(text: &str) -> RuleVerdict {
    const KINDS: [&str; 6] = [
        ".service", ".socket", ".timer", ".target", ".mount", ".path",
    ];
    let good = |b: u8| b.is_ascii_alphanumeric() || b":-_.\\@".contains(&b);
    if text.is_empty() || !text.bytes().all(good) {
        return Err("is not a valid unit name: use a name such as nginx.service".to_owned());
    }
    if text.contains('.') && !KINDS.iter().any(|kind| text.ends_with(kind)) {
        return Err(format!("must end with one of {}", KINDS.join(" ")));
    }
    Ok(())
}

/// Validates the path of a unit file. Its extension must be a unit type.
pub fn unit_file(path: &str) -> RuleVerdict {
    let name = path.rsplit('/').next().unwrap_or(path);
    if path.contains("${{") {
        return Ok(());
    }
    if !name.contains('.') {
        return Err("has no unit type suffix, such as .service".to_owned());
    }
    check_unit_name(name)
}

/// Validates a branch or path glob. It can use `*` within a segment, `**` across segments, and `?`.
pub fn check_glob(text: &str) -> RuleVerdict {
    check_path_length(text)?;
    if text.is_empty() {
        return Err("is empty".to_owned());
    }
    if text.starts_with('/') {
        return Err("starts with `/`, but must be relative to the repository's root".to_owned());
    }
    if text.starts_with('!') {
        return Err(
            "begins with `!`, but negation is not supported: list only the patterns to \
             include"
                .to_owned(),
        );
    }
    if let Some(c) = text
        .chars()
        .find(|c| matches!(c, '[' | ']' | '{' | '}' | '!' | '\\') || c.is_control())
    {
        return Err(format!(
            "contains {c:?}, but a glob supports only `*`, `**` and `?`"
        ));
    }
    if text
        .split('/')
        .any(|part| part.contains("**") && part != "**")
    {
        return Err(
            "has `**` next to other characters: it must be a whole path component, as in `web/**`"
                .to_owned(),
        );
    }
    Ok(())
}

/// What tells a tag from a branch where either can stand.
pub const TAG_PREFIX: &str = "tag:";

/// What a glob is matched against.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PatternSubject {
    /// Branches of a repository.
    Branches,
    /// Branches, and tags as `tag:GLOB`.
    BranchesOrTags,
    /// Files of a commit.
    Paths,
    /// Builds of a Packer template.
    Builds,
}

/// The maximum number of patterns that one brace expansion produces.
const ALTERNATIVES_MAX: usize = 100;

/// Expands and normalizes a glob. Accepts the unambiguous forms of `.gitignore`, GitHub, GitLab and
/// Windows, such as `/web/`, `./web/**`, `web\**`, `**.css` and `{a,b}/**`.
///
/// # Errors
/// A message that continues a sentence starting with the glob.
pub fn expand_glob(text: &str, subject: PatternSubject) -> Result<Vec<String>, String> {
    let text = text.trim();
    if text.is_empty() {
        return Err("is empty".to_owned());
    }
    // The template's reader checks Packer's own pattern language.
    if subject == PatternSubject::Builds {
        return check_path_length(text).map(|()| vec![text.to_owned()]);
    }
    let all = expand_braces(text).into_iter().map(|text| {
        let usual = normalize_pattern(&text, subject);
        check_glob(&usual).map(|()| usual)
    });
    all.collect()
}

/// Expands the alternatives in braces.
fn expand_braces(text: &str) -> Vec<String> {
    let mut all = vec![String::new()];
    let mut rest = text;
    while let Some((before, behind)) = rest.split_once('{')
        && let Some((inner, after)) = behind.split_once('}')
        && inner.contains(',')
        && !inner.contains('{')
    {
        let words: Vec<&str> = inner.split(',').map(str::trim).collect();
        if all.len() * words.len() > ALTERNATIVES_MAX {
            return vec![text.to_owned()];
        }
        let longer = all.iter().flat_map(|start| {
            let words = words.iter();
            words.map(move |word| format!("{start}{before}{word}"))
        });
        all = longer.collect();
        rest = after;
    }
    for text in &mut all {
        text.push_str(rest);
    }
    all
}

/// Makes a pattern relative to the repository root, with `/` as the separator.
fn normalize_pattern(text: &str, subject: PatternSubject) -> String {
    let mut plain = String::with_capacity(text.len());
    let mut signs = text.chars().peekable();
    while let Some(c) = signs.next() {
        // In `.gitignore`, a backslash escapes these characters. Validation rejects that.
        let is_escape = signs.peek().is_none_or(|next| "!#[]{}\\ ".contains(*next));
        plain.push(if c == '\\' && !is_escape { '/' } else { c });
    }
    let is_path = subject == PatternSubject::Paths;
    let text = match is_path {
        true => plain.as_str(),
        false => plain.strip_prefix("refs/heads/").unwrap_or(&plain),
    };
    let mut parts: Vec<String> = Vec::new();
    for part in text.split('/') {
        let is_above = |last: &String| last != ".." && !last.contains(['*', '?']);
        match part {
            "" => {}
            "." if is_path || parts.is_empty() => {}
            ".." if is_path && parts.last().is_some_and(is_above) => drop(parts.pop()),
            part => match part.strip_prefix("**") {
                // `**.css` matches at any depth.
                Some(end) if !end.is_empty() && !end.contains("**") && !end.starts_with('*') => {
                    parts.push("**".to_owned());
                    parts.push(format!("*{end}"));
                }
                _ => parts.push(part.to_owned()),
            },
        }
    }
    if parts.is_empty() && !is_path {
        return text.to_owned();
    }
    if parts.is_empty() || text.ends_with('/') {
        parts.push("**".to_owned());
    }
    parts.join("/")
}

/// Returns a reason and a hint if the pattern can never match.
pub fn never_matches(
    pattern: &str,
    subject: PatternSubject,
) -> Option<(&'static str, &'static str)> {
    const TOP: &str = "make it relative to the repository's root, such as `web/**`";
    const BRANCH: &str = "use a branch name or pattern, such as `main` or `release/*`";
    let mut parts = pattern.split('/');
    let why = match subject {
        PatternSubject::Builds => return None,
        PatternSubject::BranchesOrTags => {
            let name = pattern.strip_prefix(TAG_PREFIX).unwrap_or(pattern);
            return never_matches(name, PatternSubject::Branches);
        }
        PatternSubject::Paths if parts.clone().any(|part| part == "..") => {
            "points outside the repository"
        }
        PatternSubject::Paths => match parts.next() {
            Some(".git") => "is in .git, which is not part of a commit",
            Some("~") => "is in a home directory",
            Some(first) if first.ends_with(':') => "refers to a drive or a web address",
            _ => return None,
        },
        // The rules of `git check-ref-format`.
        PatternSubject::Branches if pattern.starts_with("refs/") => {
            "is not a branch, and only branches start runs"
        }
        PatternSubject::Branches => {
            let is_wrong = |c: char| c.is_whitespace() || c.is_control() || "~^:\\".contains(c);
            let is_hidden = |part: &str| {
                part.starts_with('.') || part.ends_with('.') || part.ends_with(".lock")
            };
            if pattern.contains(' ') {
                return Some((
                    "contains a space, which is not allowed in branch names",
                    "list each branch as a separate item: `[main, develop]`",
                ));
            }
            if pattern.contains(is_wrong) {
                "contains a character that is not allowed in branch names"
            } else if pattern.contains("..") || pattern.contains("@{") || pattern == "@" {
                "is a Git revision or range, not a branch"
            } else if parts.any(is_hidden) {
                "has a dot or `.lock` in a position that Git does not allow in branch names"
            } else {
                return None;
            }
        }
    };
    Some((
        why,
        if subject == PatternSubject::Paths {
            TOP
        } else {
            BRANCH
        },
    ))
}

/// Whether a pattern matches a file or names one of its parent directories.
pub fn pattern_covers_path(pattern: &str, path: &str) -> bool {
    let last = pattern.rsplit('/').next().unwrap_or(pattern);
    glob_matches(pattern, path)
        || (!last.contains(['*', '?']) && glob_matches(&format!("{pattern}/**"), path))
}

/// Finds the first lookalike character in a command or query, such as a curly quote. Returns its
/// byte offset and the character that was probably meant.
pub fn find_lookalike(code: &str) -> Option<(usize, &'static str)> {
    let mut quote = None;
    let mut before = ' ';
    let mut signs = code.char_indices().peekable();
    while let Some((at, c)) = signs.next() {
        let begins = before.is_whitespace() || "=~({[,:|;&".contains(before);
        match (c, quote) {
            ('\\', None | Some('"')) => {
                signs.next();
            }
            (c, Some(open)) if c == open => quote = None,
            (_, Some(_)) => {}
            ('"' | '\'', None) => quote = Some(c),
            ('#', None) if before.is_whitespace() => {
                while signs.next_if(|(_, c)| *c != '\n').is_some() {}
            }
            // A here-document follows, which may contain prose.
            ('<', None) if signs.peek().is_some_and(|(_, next)| *next == '<') => return None,
            (c, None) if is_odd_blank(c) => return Some((at, "a space")),
            ('\u{201c}'..='\u{201f}' | '\u{ab}' | '\u{bb}', None) if begins => {
                return Some((at, "a straight quote (`\"`)"));
            }
            ('\u{2018}'..='\u{201b}', None) if begins => {
                return Some((at, "a straight quote (`'`)"));
            }
            ('\u{2010}'..='\u{2015}' | '\u{2212}', None)
                if begins && signs.peek().is_some_and(|(_, next)| !next.is_whitespace()) =>
            {
                return Some((at, "a hyphen (`-`)"));
            }
            _ => {}
        }
        before = c;
    }
    None
}

/// Whether a string is enclosed in curly quotes, which YAML treats as content.
pub fn in_curly_quotes(text: &str) -> bool {
    let text = text.trim();
    let is_open = |c: char| matches!(c, '\u{2018}'..='\u{201f}' | '\u{ab}');
    let is_end = |c: char| matches!(c, '\u{2018}'..='\u{201f}' | '\u{bb}');
    text.starts_with(is_open) && text.ends_with(is_end) && text.chars().nth(1).is_some()
}

/// Validates the name of an environment variable.
pub fn check_variable_name(text: &str) -> RuleVerdict {
    let first = text.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_');
    if first && text.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_') {
        return Ok(());
    }
    let advice = match text.contains(':') {
        true => "use letters, digits and `_`; .NET reads `__` as `:`",
        false => "use letters, digits and `_`, and do not start with a digit",
    };
    Err(format!("is not a valid variable name: {advice}"))
}

/// Whether a name looks as if its value should be a secret.
pub fn looks_secret(name: &str) -> bool {
    let name = name.to_ascii_uppercase();
    [
        "PASSWORD",
        "PASSWD",
        "SECRET",
        "TOKEN",
        "API_KEY",
        "APIKEY",
        "PRIVATE_KEY",
        "ACCESS_KEY",
    ]
    .iter()
    .any(|word| name.contains(word))
}

/// Whether a path is a glob.
pub fn has_wildcard(path: &str) -> bool {
    path.contains(['*', '?'])
}

/// The directories before a glob's first wildcard, or the whole path if it has none.
pub fn glob_base(glob: &str) -> &str {
    match glob.find(['*', '?']) {
        Some(first) => glob[..first].rsplit_once('/').map_or("", |(base, _)| base),
        None => glob,
    }
}

/// Whether a glob matches a text. Linear in both, whatever the glob.
pub fn glob_matches(glob: &str, text: &str) -> bool {
    let globs: Vec<&str> = glob.split('/').collect();
    let parts: Vec<&str> = text.split('/').collect();
    // `row[j]`: the globs so far match the first j parts.
    let mut row = vec![false; parts.len() + 1];
    row[0] = true;
    for (index, glob) in globs.iter().enumerate() {
        let mut next = vec![false; parts.len() + 1];
        if *glob == "**" {
            // `web/**` matches the contents of `web`, not `web` itself. `**/x` also matches `x` at
            // the top level.
            let least = usize::from(index + 1 == globs.len() && index > 0);
            let mut from = None;
            for j in 0..=parts.len() {
                if row[j] && from.is_none() {
                    from = Some(j);
                }
                next[j] = from.is_some_and(|from| j >= from + least);
            }
        } else {
            for j in 0..parts.len() {
                next[j + 1] = row[j] && part_matches(glob.as_bytes(), parts[j].as_bytes());
            }
        }
        row = next;
    }
    row[parts.len()]
}

fn part_matches(glob: &[u8], text: &[u8]) -> bool {
    let (mut g, mut t) = (0, 0);
    let mut star: Option<(usize, usize)> = None;
    while t < text.len() {
        match glob.get(g) {
            Some(b'*') => {
                star = Some((g, t));
                g += 1;
            }
            Some(b'?') => (g, t) = (g + 1, t + 1),
            Some(c) if *c == text[t] => (g, t) = (g + 1, t + 1),
            _ => match star {
                Some((star_g, star_t)) => {
                    star = Some((star_g, star_t + 1));
                    (g, t) = (star_g + 1, star_t + 1);
                }
                None => return false,
            },
        }
    }
    glob[g..].iter().all(|c| *c == b'*')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn globs_match_branches_and_paths() {
        for (glob, text, matches) in [
            ("main", "main", true),
            ("main", "main2", false),
            ("release/*", "release/1.2", true),
            ("release/*", "release/1/2", false),
            ("web/**", "web/site/index.html", true),
            ("web/**", "web", false),
            ("web/**", "webby/x", false),
            ("**", "anything/at/all", true),
            ("**/*.md", "README.md", true),
            ("**/*.md", "docs/a/b.md", true),
            ("a/**/z", "a/z", true),
            ("a/**/z", "a/b/c/z", true),
            ("*-?", "web-1", true),
            ("*", "", true),
            ("a*a*a*a*a*b", "aaaaaaaaaaaaaaaaaaaaaaaaaaaa", false),
        ] {
            assert_eq!(glob_matches(glob, text), matches, "{glob} on {text}");
        }
    }

    #[test]
    fn patterns_are_read_as_people_write_them_elsewhere() {
        use PatternSubject::{Branches, Paths};
        for (text, subject, read) in [
            ("web/**", Paths, &["web/**"][..]),
            ("./web/**", Paths, &["web/**"]),
            ("/web/*.css", Paths, &["web/*.css"]),
            ("web/", Paths, &["web/**"]),
            ("web\\site\\**", Paths, &["web/site/**"]),
            (" web//site/../api/** ", Paths, &["web/api/**"]),
            ("**.css", Paths, &["**/*.css"]),
            (".", Paths, &["**"]),
            ("/", Paths, &["**"]),
            (
                "{web,api}/*.{js,ts}",
                Paths,
                &["web/*.js", "web/*.ts", "api/*.js", "api/*.ts"],
            ),
            ("refs/heads/main", Branches, &["main"]),
            ("/main", Branches, &["main"]),
            ("feature/", Branches, &["feature/**"]),
            ("main ", Branches, &["main"]),
        ] {
            let read = read.iter().map(|text| (*text).to_owned()).collect();
            assert_eq!(expand_glob(text, subject), Ok(read), "{text:?}");
        }
        for text in [
            "",
            " ",
            "!docs/**",
            "release-[0-9]",
            "a\\!b",
            "web**",
            "{a}",
        ] {
            assert!(expand_glob(text, Paths).is_err(), "{text:?}");
        }
        let many = "{a,b,c,d,e}".repeat(9);
        assert!(expand_glob(&many, Paths).is_err());
    }

    #[test]
    fn a_pattern_that_can_never_match_is_known() {
        use PatternSubject::{Branches, Paths};
        for (pattern, subject) in [
            ("../web/**", Paths),
            ("C:/repo/web/**", Paths),
            (".git/config", Paths),
            ("~/web/**", Paths),
            ("refs/tags/v*", Branches),
            ("main, develop", Branches),
            ("a..b", Branches),
            (".hidden", Branches),
            ("v1.", Branches),
        ] {
            assert!(never_matches(pattern, subject).is_some(), "{pattern}");
        }
        for pattern in [
            "main",
            "release/*",
            "**",
            "v1.2",
            "dependabot/npm_and_yarn/*",
            "*.x",
        ] {
            assert_eq!(never_matches(pattern, Branches), None, "{pattern}");
        }
        for pattern in ["web/**", "**/*.md", ".github/**", "a b/c"] {
            assert_eq!(never_matches(pattern, Paths), None, "{pattern}");
        }
    }

    #[test]
    fn the_name_of_a_folder_covers_what_is_in_it() {
        for (pattern, path, is_covered) in [
            ("web", "web/site/index.html", true),
            ("web", "web", true),
            ("web", "webby/x", false),
            ("docs/*", "docs/a/b.md", false),
            ("**/assets", "web/assets/logo.svg", true),
        ] {
            assert_eq!(
                pattern_covers_path(pattern, path),
                is_covered,
                "{pattern} on {path}"
            );
        }
    }

    #[test]
    fn characters_that_a_shell_does_not_understand_are_found() {
        for (code, at) in [
            ("echo \u{201c}hi\u{201d}", 5),
            ("up{job=\u{201c}web\u{201d}}", 7),
            ("apt-get \u{2013}y install nginx", 8),
            ("apt-get\u{a0}install nginx", 7),
        ] {
            assert_eq!(find_lookalike(code).map(|(at, _)| at), Some(at), "{code}");
        }
        for code in [
            "echo \"It\u{2019}s \u{201c}done\u{201d}\"",
            "echo it\u{2019}s",
            "make # \u{201c}all\u{201d}\ntrue",
            "cat > a <<'END'\n\u{201c}hi\u{201d}\nEND",
            "echo a \u{2013} b",
        ] {
            assert_eq!(find_lookalike(code), None, "{code}");
        }
        assert!(in_curly_quotes("\u{201c}<h1>Oast</h1>\u{201d}"));
        assert!(!in_curly_quotes("he said \u{201c}hi\u{201d}"));
    }

    #[test]
    fn a_source_stays_in_the_repository_and_a_target_is_absolute() {
        for good in [".", "web/site", "a..b/c"] {
            assert_eq!(TextRule::Source.validate(good), Ok(()));
        }
        for bad in ["", "/etc", "../x", "a/../../b", "a\0b"] {
            assert!(TextRule::Source.validate(bad).is_err(), "{bad:?}");
        }
        assert!(TextRule::Target.validate("/var/www").is_ok());
        assert!(TextRule::Target.validate("var/www").is_err());
        assert!(TextRule::Target.validate("/var/../www").is_err());
    }

    #[test]
    fn packages_are_names_and_never_options() {
        for good in [
            "nginx-light",
            "g++",
            "libc6:amd64",
            "nginx-light=1.22.1-9+deb12u1",
        ] {
            assert_eq!(TextRule::Package.validate(good), Ok(()), "{good}");
        }
        for bad in [
            "-y",
            "--option",
            "Nginx",
            "a",
            "nginx light",
            "nginx=",
            "x;y",
        ] {
            assert!(TextRule::Package.validate(bad).is_err(), "{bad}");
        }
    }
}
