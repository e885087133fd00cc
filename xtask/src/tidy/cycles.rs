//! Rejects dependency cycles between the top-level modules of a crate.
//!
//! A module depends on another if its code names it in a `crate::` or `super::` path, directly or
//! through a name that the crate root imports. Items with `#[cfg(test)]` do not count. Method calls
//! and paths that a procedural macro generates are not seen.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::Path;

use super::module_paths::{self, ModulePath};
use super::{TextFile, TidyProblem};

/// For each top-level module, the modules that it uses and the first place where it does.
type ModuleGraph = BTreeMap<String, BTreeMap<String, String>>;

/// Reports the shortest cycle of each group of modules that depend on each other.
pub fn check_module_cycles(texts: &[TextFile]) -> Vec<TidyProblem> {
    let files: BTreeMap<&Path, &TextFile> = texts.iter().map(|f| (f.path.as_path(), f)).collect();
    let is_root =
        |file: &&TextFile| file.path.ends_with("src/lib.rs") || file.path.ends_with("src/main.rs");
    let mut problems = Vec::new();
    for root in texts.iter().filter(is_root) {
        let graph = module_graph(root, &files, &mut problems);
        for cycle in shortest_cycles(&graph) {
            let place = root.path.display().to_string();
            problems.push(TidyProblem::new(place, describe_cycle(&cycle, &graph)));
        }
    }
    problems
}

/// Builds a crate's graph. A glob that would hide an edge is added to `problems`.
fn module_graph(
    root: &TextFile,
    files: &BTreeMap<&Path, &TextFile>,
    problems: &mut Vec<TidyProblem>,
) -> ModuleGraph {
    const GLOB: &str = "a glob in or of the crate root hides module dependencies: list the names";
    let (modules, paths) = scan_crate(root, files);
    let mut owners: BTreeMap<&str, &str> = modules.iter().map(|m| (&**m, &**m)).collect();
    for (file, path) in &paths {
        if path.from.is_empty() && modules.contains(&path.first) {
            if path.name == "*" {
                problems.push(TidyProblem::new(file.place(path.line), GLOB));
            } else {
                owners.entry(&path.name).or_insert(&path.first);
            }
        }
    }
    let mut graph = ModuleGraph::new();
    for (file, path) in &paths {
        let Some(from) = path.from.first() else {
            continue;
        };
        if path.first == "*" {
            problems.push(TidyProblem::new(file.place(path.line), GLOB));
        } else if let Some(to) = owners.get(&*path.first).filter(|to| **to != from) {
            let edges = graph.entry(from.clone()).or_default();
            let edge = edges.entry((*to).to_owned());
            edge.or_insert_with(|| file.place(path.line));
        }
    }
    graph
}

/// Follows `mod` declarations from the root. Returns the top-level modules and all paths.
fn scan_crate<'t>(
    root: &'t TextFile,
    files: &BTreeMap<&Path, &'t TextFile>,
) -> (BTreeSet<String>, Vec<(&'t TextFile, ModulePath)>) {
    let (mut modules, mut paths) = (BTreeSet::new(), Vec::new());
    let mut queue = VecDeque::from([(root, Vec::new())]);
    while let Some((file, module)) = queue.pop_front() {
        let scan = module_paths::scan_module(&file.text, module);
        paths.extend(scan.paths.into_iter().map(|path| (file, path)));
        for child in scan.modules {
            modules.extend(child.first().cloned());
            let stem = root.path.with_file_name(child.join("/"));
            let candidates = [stem.with_extension("rs"), stem.join("mod.rs")];
            if let Some(file) = candidates.iter().find_map(|path| files.get(path.as_path())) {
                queue.push_back((*file, child));
            }
        }
    }
    (modules, paths)
}

/// The shortest cycles that share no module. Each ends with the module that it starts with.
fn shortest_cycles(graph: &ModuleGraph) -> Vec<Vec<&str>> {
    let all = graph.keys().filter_map(|from| shortest_cycle(graph, from));
    let mut cycles: Vec<Vec<&str>> = all.collect();
    cycles.sort_by_key(Vec::len);
    let mut reported: BTreeSet<&str> = BTreeSet::new();
    cycles.retain(|cycle| {
        let is_new = cycle.iter().all(|module| !reported.contains(module));
        reported.extend(cycle);
        is_new
    });
    cycles
}

/// Searches breadth first for a way from `start` back to itself.
fn shortest_cycle<'g>(graph: &'g ModuleGraph, start: &'g str) -> Option<Vec<&'g str>> {
    let mut visited = BTreeSet::new();
    let mut queue = VecDeque::from([vec![start]]);
    while let Some(route) = queue.pop_front() {
        let edges = graph.get(*route.last()?);
        for next in edges.into_iter().flat_map(BTreeMap::keys) {
            let longer = [route.as_slice(), &[next.as_str()]].concat();
            if next == start {
                return Some(longer);
            }
            if visited.insert(next) {
                queue.push_back(longer);
            }
        }
    }
    None
}

fn describe_cycle(cycle: &[&str], graph: &ModuleGraph) -> String {
    let edge = |pair: &[&str]| {
        let (from, to) = (pair[0], pair[1]);
        format!("{from} uses {to} at {}", graph[from][to])
    };
    let edges: Vec<String> = cycle.windows(2).map(edge).collect();
    format!(
        "top-level modules form a cycle ({}): move what they share into a lower module",
        edges.join(", ")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROOT: &str = "mod a;\npub mod b;\nmod c;\n";

    fn check(files: &[(&str, &str)]) -> Vec<String> {
        let text_file = |(path, text): &(&str, &str)| TextFile {
            path: Path::new("demo/src").join(path),
            text: (*text).to_owned(),
        };
        let texts: Vec<TextFile> = files.iter().map(text_file).collect();
        let found = check_module_cycles(&texts).into_iter();
        found.map(|p| format!("{}: {}", p.place, p.what)).collect()
    }

    /// Whether `a` uses `b` if it has this text.
    fn closes_cycle(root: &str, text: &str) -> bool {
        let found = check(&[("lib.rs", root), ("a.rs", text), ("b.rs", "use crate::a;")]);
        found.iter().any(|problem| problem.contains("a uses b"))
    }

    #[test]
    fn a_cycle_is_reported_once_with_one_place_per_edge() {
        let found = check(&[
            ("main.rs", ROOT),
            ("a.rs", "mod inner;"),
            ("a/inner.rs", "\nuse super::super::b::B;\nuse crate::b::C;"),
            ("b/mod.rs", "use crate::{\n    b::Own,\n    c,\n};"),
            ("c.rs", "fn f() { crate::a::g() }"),
        ]);
        let expected = "demo/src/main.rs: top-level modules form a cycle (\
            a uses b at demo/src/a/inner.rs:2, b uses c at demo/src/b/mod.rs:3, \
            c uses a at demo/src/c.rs:1): move what they share into a lower module";
        assert_eq!(found, [expected]);
    }

    #[test]
    fn modules_in_layers_pass() {
        let found = check(&[
            ("lib.rs", ROOT),
            ("a.rs", "use crate::{a::Own, b, c};"),
            ("b.rs", "use crate::c;"),
            ("c.rs", "use other::a;"),
        ]);
        assert_eq!(found, [""; 0]);
    }

    #[test]
    fn every_form_of_path_is_a_dependency() {
        for text in [
            "use crate::b;",
            "pub use crate::b::*;",
            "use crate::{c::{self, C}, b::B as Other};",
            "use super::b::B;",
            "use super::{b, c};",
            "mod inner { use super::super::b; }",
            "mod inner { fn f() {} } use super::b;",
            "fn f() -> Vec<crate::b::B> { crate::c::g::<u8>() }",
            "fn f() { crate::c::g::<crate::b::B>() }",
            "macro_rules! m { () => { $crate::b::f() } }",
            "#[cfg(test)] mod tests; use crate::b;",
            "struct S { #[cfg(test)] x: u8, y: crate::b::B }",
        ] {
            assert!(closes_cycle(ROOT, text), "{text}");
        }
    }

    #[test]
    fn a_name_that_the_root_imports_belongs_to_its_module() {
        for import in [
            "pub use b::Item;",
            "use crate::b::inner::{Item, Other};",
            "pub use self::b::Original as Item;",
        ] {
            let root = format!("{ROOT}{import}");
            assert!(closes_cycle(&root, "use crate::Item;"), "{import}");
        }
        let root = format!("{ROOT}pub use other::Item; fn f() {{ crate::b::Item }}");
        assert!(!closes_cycle(&root, "use crate::Item;"));
    }

    #[test]
    fn tests_comments_strings_and_submodules_are_not_dependencies() {
        for text in [
            "/// See [`crate::b`].\nfn f() {}",
            "const S: &str = \"crate::b\";",
            "#[cfg(test)] mod tests { use crate::b; }",
            "#[cfg(test)] use crate::{b, c};",
            "#[cfg(test)] #[allow(x, y)] fn f<A, B>(a: A) { crate::b::g() }",
            "mod b {} mod inner { use super::b; }",
            "pub(crate) mod b;",
        ] {
            assert!(!closes_cycle(ROOT, text), "{text}");
        }
        let found = check(&[
            ("lib.rs", ROOT),
            ("a.rs", "#[cfg(test)]\npub(crate) mod tests;"),
            ("a/tests.rs", "use crate::b;"),
            ("b.rs", "use crate::a;"),
        ]);
        assert_eq!(found, [""; 0]);
    }

    #[test]
    fn globs_that_hide_dependencies_are_rejected() {
        let found = check(&[
            ("lib.rs", "mod a;\npub use a::*;\npub use other::*;"),
            ("a.rs", "use super::*;"),
        ]);
        assert_eq!(found.len(), 2, "{found:?}");
        assert!(found[0].starts_with("demo/src/lib.rs:2: a glob"));
        assert!(found[1].starts_with("demo/src/a.rs:1: a glob"));
    }
}
