//! Keeps one-word names rare among free functions, which have no type to explain them.

use super::TextFile;
use super::banned::is_test;
use super::lexer::{is_word, outside_tests};
use crate::problem::TidyProblem;

/// Fewer than this share of all free functions may have a one-word name.
const ONE_WORD_PERCENT: usize = 15;

/// The number of free functions outside tests.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct FunctionCount {
    pub one_word: usize,
    pub total: usize,
}

impl FunctionCount {
    pub fn of(texts: &[TextFile]) -> Self {
        let mut count = Self::default();
        let is_product = |file: &&TextFile| file.extension() == "rs" && !is_test(file);
        for file in texts.iter().filter(is_product) {
            for name in outside_tests(&file.text).lines().filter_map(function_name) {
                count.total += 1;
                count.one_word += usize::from(!name.contains('_'));
            }
        }
        count
    }

    pub fn problem(&self) -> Option<TidyProblem> {
        let what = format!("{ONE_WORD_PERCENT} % or more have one-word names; say what they do");
        (self.one_word * 100 >= self.total.max(1) * ONE_WORD_PERCENT)
            .then(|| TidyProblem::new("free functions", what))
    }
}

/// The name that a line declares. An indented function is a method or is local to another.
fn function_name(line: &str) -> Option<&str> {
    if line.starts_with(' ') {
        return None;
    }
    let (_, signature) = line.split_once("fn ")?;
    signature.split(|c| !is_word(c)).next()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count_in(path: &str, text: &str) -> FunctionCount {
        FunctionCount::of(&[TextFile {
            path: path.into(),
            text: text.to_owned(),
        }])
    }

    #[test]
    fn methods_comments_and_tests_are_not_counted() {
        let text = "pub async fn load<T>() {}\n// fn old()\nfn load_all() {}\n    fn get() {}\n";
        let count = count_in("a/src/lib.rs", text);
        assert_eq!((count.one_word, count.total), (1, 2));
        assert_eq!(count_in("a/src/tests.rs", text), FunctionCount::default());
    }

    #[test]
    fn fifteen_percent_is_too_many() {
        let total = 100;
        let problem = |one_word| FunctionCount { one_word, total }.problem();
        assert!(problem(14).is_none());
        assert!(problem(15).is_some());
    }
}
