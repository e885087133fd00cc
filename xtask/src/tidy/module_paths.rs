//! Finds the module declarations of a source file, and its paths that start at the crate root.

use super::lexer::{code_only, is_word};

/// What a file declares and names, outside items with `#[cfg(test)]`.
#[derive(Debug, Default)]
pub struct ModuleScan {
    /// The declared modules, as paths from the crate root.
    pub modules: Vec<Vec<String>>,
    /// The `crate::` and `super::` paths; in the crate root, the imports.
    pub paths: Vec<ModulePath>,
}

/// One path. A `use` declaration has one for each name that it imports.
#[derive(Debug)]
pub struct ModulePath {
    /// The module in which it is written; empty for the crate root.
    pub from: Vec<String>,
    /// Its first segment below the crate root.
    pub first: String,
    /// Its last segment, or the alias under which it is imported.
    pub name: String,
    pub line: usize,
}

/// A word, `::` or one other character, and its line.
type Token<'t> = (&'t str, usize);

/// Scans the file of `module`.
pub fn scan_module(text: &str, mut module: Vec<String>) -> ModuleScan {
    let code = code_only(text);
    let tokens = tokenize(&code);
    let mut scan = ModuleScan::default();
    // For each open brace, whether it belongs to an inline module.
    let mut braces: Vec<bool> = Vec::new();
    let mut rest = tokens.as_slice();
    loop {
        rest = match rest {
            [] => return scan,
            _ if starts_with(rest, &["#", "[", "cfg", "(", "test", ")", "]"]) => skip_item(rest),
            [("mod", _), (name, _), (end @ (";" | "{"), _), tail @ ..] => {
                module.push((*name).to_owned());
                scan.modules.push(module.clone());
                if *end == "{" {
                    braces.push(true);
                } else {
                    module.pop();
                }
                tail
            }
            [("use", _), tail @ ..] if module.is_empty() && braces.is_empty() => {
                read_tree(tail, &module, Vec::new(), &mut scan.paths)
            }
            [("crate" | "super", _), ("::", _), ..] if !module.is_empty() => {
                read_tree(rest, &module, module.clone(), &mut scan.paths)
            }
            [("{", _), tail @ ..] => {
                braces.push(false);
                tail
            }
            [("}", _), tail @ ..] => {
                if braces.pop() == Some(true) {
                    module.pop();
                }
                tail
            }
            [_, tail @ ..] => tail,
        };
    }
}

fn tokenize(code: &str) -> Vec<Token<'_>> {
    let mut tokens = Vec::new();
    for (index, line) in code.lines().enumerate() {
        let mut rest = line.trim_start();
        while let Some(first) = rest.chars().next() {
            let length = match rest.find(|c: char| !is_word(c)).unwrap_or(rest.len()) {
                0 if rest.starts_with("::") => 2,
                0 => first.len_utf8(),
                word => word,
            };
            tokens.push((&rest[..length], index + 1));
            rest = rest[length..].trim_start();
        }
    }
    tokens
}

fn starts_with(tokens: &[Token<'_>], words: &[&str]) -> bool {
    let start = tokens.iter().take(words.len());
    start.map(|(word, _)| word).eq(words)
}

/// Skips an item, statement or field with its attributes.
fn skip_item<'s, 't>(tokens: &'s [Token<'t>]) -> &'s [Token<'t>] {
    let (mut depth, mut generics) = (0_usize, 0_usize);
    for (at, (word, _)) in tokens.iter().enumerate() {
        match (*word, depth) {
            (")" | "]" | "}", 0) => return &tokens[at..],
            (";", 0) | ("}", 1) => return &tokens[at + 1..],
            (",", 0) if generics == 0 => return &tokens[at + 1..],
            ("(" | "[" | "{", _) => depth += 1,
            (")" | "]" | "}", _) => depth -= 1,
            ("<", 0) => generics += 1,
            (">", 0) => generics = generics.saturating_sub(1),
            _ => {}
        }
    }
    &[]
}

/// Reads a path or a `use` tree that continues `target`, and returns the tokens after it.
fn read_tree<'s, 't>(
    mut rest: &'s [Token<'t>],
    from: &[String],
    mut target: Vec<String>,
    paths: &mut Vec<ModulePath>,
) -> &'s [Token<'t>] {
    let mut line = 0;
    while let [(word, word_line), tail @ ..] = rest {
        match *word {
            "{" => return read_group(tail, from, &target, paths),
            "crate" => target.clear(),
            "super" => drop(target.pop()),
            "self" => {}
            _ if *word == "*" || word.starts_with(is_word) => target.push((*word).to_owned()),
            // Generic arguments, which may contain paths of their own.
            _ => break,
        }
        (line, rest) = (*word_line, tail);
        let [("::", _), tail @ ..] = rest else { break };
        rest = tail;
    }
    if let (Some(first), Some(last)) = (target.first(), target.last()) {
        let name = match rest {
            [("as", _), (alias, _), ..] => *alias,
            _ => last.as_str(),
        };
        paths.push(ModulePath {
            from: from.to_vec(),
            first: first.clone(),
            name: name.to_owned(),
            line,
        });
    }
    rest
}

/// Reads the trees between braces, starting after the opening one.
fn read_group<'s, 't>(
    mut rest: &'s [Token<'t>],
    from: &[String],
    target: &[String],
    paths: &mut Vec<ModulePath>,
) -> &'s [Token<'t>] {
    loop {
        rest = match rest {
            [] => return rest,
            [("}", _), tail @ ..] => return tail,
            [("as", _), _, tail @ ..] => tail,
            [(word, _), ..] if matches!(*word, "*" | "{") || word.starts_with(is_word) => {
                read_tree(rest, from, target.to_vec(), paths)
            }
            [_, tail @ ..] => tail,
        };
    }
}
