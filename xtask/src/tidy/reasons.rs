//! Finds error reasons that the API returns and its reference does not list.

use super::{TextFile, TidyProblem};

const PAGE: &str = "docs/reference/api.md";

/// The code and the reason of a text that follows `Code::`, as in `NotFound, "NOT_FOUND"`.
fn code_and_reason(text: &str) -> Option<(&str, &str)> {
    let (code, rest) = text.split_once(',')?;
    let (reason, _) = rest.trim_start().strip_prefix('"')?.split_once('"')?;
    let is_reason = reason.len() > 1
        && reason
            .chars()
            .all(|it| it.is_ascii_uppercase() || it == '_');
    (is_reason && code.chars().all(char::is_alphabetic)).then_some((code, reason))
}

/// Checks every pair of a code and a reason in the coordinator's sources. Many are on paths that
/// no test takes.
pub fn find_undocumented(texts: &[TextFile]) -> Vec<TidyProblem> {
    let page = texts.iter().find(|file| file.path.ends_with(PAGE));
    let page = page.map_or("", |file| file.text.as_str());
    let mut problems = Vec::new();
    for file in texts
        .iter()
        .filter(|file| file.path.starts_with("coordinator/src"))
    {
        for (start, prefix) in file.text.match_indices("Code::") {
            if let Some((code, reason)) = code_and_reason(&file.text[start + prefix.len()..])
                && !page.contains(&format!("| `{reason}` | {code} |"))
            {
                let line = file.text[..start].matches('\n').count() + 1;
                let what = format!("add {reason} ({code}) to REASONS and to {PAGE}");
                problems.push(TidyProblem::new(file.place(line), what));
            }
        }
    }
    problems
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unlisted_reason_and_another_code_are_problems() {
        let source = "(Code::NotFound, \"GONE\")\n(Code::Internal, \"GONE\")\n\
                      (Code::NotFound,\n  \"LOST\")\n(Code::NotFound, \"no run\")";
        let texts = [
            (PAGE, "| `GONE` | NotFound | |"),
            ("coordinator/src/a.rs", source),
        ];
        let texts = texts.map(|(path, text)| TextFile {
            path: path.into(),
            text: text.to_owned(),
        });
        let problems = find_undocumented(&texts).into_iter();
        let places: Vec<String> = problems.map(|problem| problem.place).collect();
        assert_eq!(places, ["coordinator/src/a.rs:2", "coordinator/src/a.rs:3"]);
    }
}
