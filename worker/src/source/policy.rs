//! The operator's policies, read for every run.
//!
//! A missing, empty or invalid policy file is the operator's error, so the run is retried. No image is
//! built without its mandatory steps.

use camino::Utf8Path;
use oast_model::document::{DiagnosticSeverity, text};
use oast_model::pipeline::{self, PipelinePolicy};

use crate::runner::AttemptError;

/// Reads and checks the file.
pub(super) fn read_policies(file: &Utf8Path) -> Result<Vec<PipelinePolicy>, AttemptError> {
    let wrong = |why: &dyn std::fmt::Display| {
        AttemptError::errored(format!(
            "cannot read the operator's policies in {file}: {why}"
        ))
    };
    let bytes = std::fs::read(file).map_err(|err| wrong(&err))?;
    let text = text::decode(bytes).map_err(|err| wrong(&err))?;
    let checked = pipeline::parse_policies(file.as_str(), &text);
    let errors = checked.problems.iter();
    let first = errors
        .filter(|problem| problem.severity == DiagnosticSeverity::Error)
        .map(ToString::to_string)
        .next();
    checked.value.ok_or_else(|| {
        let why = first.unwrap_or_else(|| "it cannot be read".to_owned());
        AttemptError::errored(format!("the operator's policies are invalid: {why}"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn said(text: &str) -> Result<Vec<PipelinePolicy>, AttemptError> {
        let folder = tempfile::tempdir().unwrap();
        let file = Utf8Path::from_path(folder.path()).unwrap().join("p.yaml");
        std::fs::write(&file, text).unwrap();
        read_policies(&file)
    }

    #[test]
    fn each_document_is_a_policy() {
        let one = "apiVersion: oast/v1\nkind: Policy\nname: a\nafter:\n  - run: id\n";
        let both = format!(
            "{one}---\n{}teams: [shop]\n",
            one.replace("name: a", "name: b")
        );
        let policies = said(&both).unwrap();
        assert_eq!(policies.len(), 2);
        let step = &policies[1].after[0];
        assert_eq!(step.title(), "policy b: run id");
        assert_eq!(step.place().as_deref(), Some("line 11 of policy b"));
    }

    #[test]
    fn a_file_without_a_policy_stops_the_run() {
        for text in [
            "",
            "\n \n",
            "# later\n",
            "---\n",
            "\u{feff}",
            "{}",
            "[]",
            "\0\0\0\0",
        ] {
            let Err(AttemptError::Errored { reason }) = said(text) else {
                panic!("{text:?} was taken");
            };
            assert!(reason.contains("p.yaml"), "{reason}");
        }
    }

    #[test]
    fn an_invalid_policy_file_makes_the_attempt_errored() {
        for (steps, why) in [
            ("  - env: { A: b }", "cannot set `env`"),
            ("  - copy: { from: a, to: /a }", "has no repository"),
            ("  - run: { script: a.sh }", "has no repository"),
            (
                "  - run: id\n    secrets: [{ name: a, env: A }]",
                "cannot receive secrets",
            ),
            ("  - run: make ${{ inputs.a }}", "there is no input"),
        ] {
            let head = "apiVersion: oast/v1\nkind: Policy\nname: a\nbefore:\n";
            let Err(AttemptError::Errored { reason }) = said(&format!("{head}{steps}\n")) else {
                panic!("{steps} was taken");
            };
            assert!(reason.contains(why), "{reason}");
        }
        let missing = read_policies(Utf8Path::new("/no/such/policies.yaml"));
        assert!(matches!(missing, Err(AttemptError::Errored { .. })));
    }
}
