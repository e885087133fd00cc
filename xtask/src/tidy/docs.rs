//! Checks that guides are short, and that links and the pages that code names exist.

use std::path::{Component, Path, PathBuf};

use super::TextFile;
use crate::problem::TidyProblem;

/// The parts of the manual.
const PARTS: [&str; 6] = [
    "design",
    "guides",
    "operations",
    "reference",
    "runbooks",
    "tutorial",
];

const GUIDES: &str = "docs/guides";
/// The other pages that teach. They too are read from top to bottom.
const FIRST_PAGES: [&str; 3] = [
    "README.md",
    "docs/tutorial/production.md",
    "docs/tutorial/concepts.md",
];
/// The most words for each example, in all guides together.
const WORDS_PER_EXAMPLE_MAX: usize = 100;
/// The most words in a guide, without its code.
const GUIDE_WORDS_MAX: usize = 1_500;

/// Checks the length of each guide.
pub fn long_guides(texts: &[TextFile]) -> Vec<TidyProblem> {
    let is_guide = |page: &&TextFile| {
        page.path.starts_with(GUIDES) || FIRST_PAGES.iter().any(|it| page.path == Path::new(it))
    };
    let too_long = |page: &TextFile| {
        let lines = prose_lines(&page.text);
        let words = lines.iter().flat_map(|(_, line)| line.split_whitespace());
        let words = words.count();
        let what = format!(
            "has {words} words, and a guide at most {GUIDE_WORDS_MAX}; move details to another page"
        );
        (words > GUIDE_WORDS_MAX).then(|| TidyProblem::new(page.path.display().to_string(), what))
    };
    texts.iter().filter(is_guide).filter_map(too_long).collect()
}

/// Checks that the guides teach by example.
pub fn check_examples(texts: &[TextFile]) -> Option<TidyProblem> {
    let guides = || texts.iter().filter(|page| page.path.starts_with(GUIDES));
    let words = guides().flat_map(|page| page.text.split_whitespace());
    let fences = words.clone().filter(|word| word.starts_with("```"));
    let (words, examples) = (words.count(), fences.count() / 2);
    let what = format!(
        "has {examples} examples in {words} words, and needs one per {WORDS_PER_EXAMPLE_MAX}; move rules to the reference"
    );
    (words > examples * WORDS_PER_EXAMPLE_MAX).then(|| TidyProblem::new(GUIDES.to_owned(), what))
}

/// Checks the pages and headings that comments, messages, alerts and examples name.
pub fn check_named_pages(texts: &[TextFile], paths: &[PathBuf]) -> Vec<TidyProblem> {
    let root = TextFile {
        path: "README.md".into(),
        text: String::new(),
    };
    let mut problems = Vec::new();
    for file in texts.iter().filter(|file| file.extension() != "md") {
        for (at, line) in file.text.lines().enumerate() {
            for target in named_pages(line) {
                if let Some(why) = broken_link_reason(&root, target, texts, paths) {
                    let what = format!("page {target}: {why}");
                    problems.push(TidyProblem::new(file.place(at + 1), what));
                }
            }
        }
    }
    problems
}

/// Every path of a page of the manual in a line, with its heading.
fn named_pages(line: &str) -> impl Iterator<Item = &str> {
    let is_in_path = |c: char| c.is_ascii_alphanumeric() || "/.#-_".contains(c);
    line.match_indices("docs/").filter_map(move |(at, folder)| {
        let target = line[at..].split(|c: char| !is_in_path(c)).next()?;
        let (part, page) = target[folder.len()..].split_once('/')?;
        (PARTS.contains(&part) && page.contains(".md")).then(|| target.trim_end_matches('.'))
    })
}

/// Checks that relative links point to an existing file (and heading).
pub fn check_links(texts: &[TextFile], paths: &[PathBuf]) -> Vec<TidyProblem> {
    let mut problems = Vec::new();
    for page in texts.iter().filter(|file| file.extension() == "md") {
        for (number, line) in prose_lines(&page.text) {
            for target in link_targets(&line) {
                if let Some(why) = broken_link_reason(page, &target, texts, paths) {
                    problems.push(TidyProblem::new(
                        page.place(number),
                        format!("link {target}: {why}"),
                    ));
                }
            }
        }
    }
    problems
}

/// The lines outside fenced blocks, without inline code, numbered.
fn prose_lines(text: &str) -> Vec<(usize, String)> {
    let mut fenced = false;
    let mut lines = Vec::new();
    for (at, line) in text.lines().enumerate() {
        if line.trim_start().starts_with("```") {
            fenced = !fenced;
        } else if !fenced {
            let outside: Vec<&str> = line.split('`').step_by(2).collect();
            lines.push((at + 1, outside.join(" ")));
        }
    }
    lines
}

/// Every `](target)` of a line.
fn link_targets(line: &str) -> Vec<String> {
    let pieces = line.split("](").skip(1);
    let inside = pieces.filter_map(|piece| piece.split_once(')').map(|(target, _)| target));
    inside
        .map(|target| {
            target
                .split_whitespace()
                .next()
                .unwrap_or_default()
                .to_owned()
        })
        .collect()
}

/// Why a link is broken, if it is.
fn broken_link_reason(
    page: &TextFile,
    target: &str,
    texts: &[TextFile],
    paths: &[PathBuf],
) -> Option<String> {
    if target.contains("://") || target.starts_with("mailto:") {
        return None;
    }
    let (file, anchor) = target.split_once('#').unwrap_or((target, ""));
    let path = match file {
        "" => page.path.clone(),
        _ => normalize_path(&page.path.with_file_name(file)),
    };
    let is_folder =
        path.as_os_str().is_empty() || paths.iter().any(|known| known.starts_with(&path));
    if !is_folder {
        return Some("no such file".to_owned());
    }
    let text = texts.iter().find(|text| text.path == path);
    let headings = text
        .map(|text| heading_anchors(&text.text))
        .unwrap_or_default();
    let known = anchor.is_empty() || headings.iter().any(|heading| heading == anchor);
    (!known).then(|| "no such heading".to_owned())
}

/// Resolves `..` without accessing the disk.
fn normalize_path(path: &Path) -> PathBuf {
    let mut out = PathBuf::new();
    for part in path.components() {
        match part {
            Component::ParentDir => {
                out.pop();
            }
            Component::CurDir => {}
            other => out.push(other),
        }
    }
    out
}

/// Headings as the anchors that common renderers give them.
fn heading_anchors(text: &str) -> Vec<String> {
    let headings = text.lines().filter(|line| line.starts_with('#'));
    let names = headings.map(|line| line.trim_start_matches('#').trim().to_lowercase());
    names
        .map(|name| {
            let kept_chars = name
                .chars()
                .filter(|c| c.is_alphanumeric() || matches!(c, ' ' | '-' | '_'));
            kept_chars.map(|c| if c == ' ' { '-' } else { c }).collect()
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page(path: &str, text: &str) -> TextFile {
        TextFile {
            path: path.into(),
            text: text.to_owned(),
        }
    }

    #[test]
    fn a_link_to_nowhere_is_found_and_code_is_not_a_link() {
        let texts = [
            page(
                "README.md",
                "see [a](docs/a.md#two-words), [b](docs/b.md)\n`[c](d)`\n```\n[e](f)\n```\n[g](docs)\n",
            ),
            page("docs/a.md", "# Two words\n[up](../README.md#gone)\n"),
        ];
        let paths: Vec<PathBuf> = texts.iter().map(|text| text.path.clone()).collect();
        let found: Vec<String> = check_links(&texts, &paths)
            .into_iter()
            .map(|p| p.place + " " + &p.what)
            .collect();
        assert_eq!(
            found,
            [
                "README.md:1 link docs/b.md: no such file",
                "docs/a.md:2 link ../README.md#gone: no such heading",
            ]
        );
    }

    #[test]
    fn only_the_prose_of_a_guide_is_limited() {
        let long = "word ".repeat(GUIDE_WORDS_MAX + 1);
        let texts = [
            page("docs/guides/fleets.md", &long),
            page("docs/reference/keys.md", &long),
            page("README.md", &format!("```\n{long}\n```\n")),
        ];
        let places: Vec<String> = long_guides(&texts).into_iter().map(|p| p.place).collect();
        assert_eq!(places, ["docs/guides/fleets.md"]);
    }

    #[test]
    fn the_guides_need_an_example_for_every_hundred_words() {
        let has_enough = |words: usize| {
            let text = format!("```sh\noast\n```\n{}", "word ".repeat(words - 3));
            let reference = page("docs/reference/keys.md", &"word ".repeat(500));
            check_examples(&[page("docs/guides/fleets.md", &text), reference]).is_none()
        };
        assert!(has_enough(100) && !has_enough(101));
    }

    #[test]
    fn a_page_or_heading_that_code_names_must_exist() {
        // This file is checked too.
        let folder = ["docs", "design"].join("/");
        let code = format!(
            "// See {folder}/a.md#two-words.\n// ({folder}/a.md#gone)\n\"{folder}/b.md\"\ndocs/c.md\n"
        );
        let texts = [
            page("src/a.rs", &code),
            page(&format!("{folder}/a.md"), "# Two words\n"),
        ];
        let paths: Vec<PathBuf> = texts.iter().map(|text| text.path.clone()).collect();
        let problems = check_named_pages(&texts, &paths);
        let places: Vec<String> = problems.into_iter().map(|p| p.place).collect();
        assert_eq!(places, ["src/a.rs:2", "src/a.rs:3"]);
    }
}
