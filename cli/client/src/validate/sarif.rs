//! Renders problems as SARIF 2.1.0, for code scanning in GitHub and Azure DevOps.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use oast_model::document::{Diagnostic, DiagnosticSeverity};
use serde_json::{Value, json};

/// One run of one tool, with the problems as its results.
pub fn sarif_log<'d>(problems: impl Iterator<Item = &'d Diagnostic>) -> Value {
    let mut rules = BTreeMap::new();
    let mut results = Vec::new();
    for problem in problems {
        rules.insert(problem.code.as_str(), problem.code.explain());
        results.push(sarif_result(problem));
    }
    let rules: Vec<Value> = rules
        .into_iter()
        .map(|(id, text)| json!({ "id": id, "fullDescription": { "text": text } }))
        .collect();
    json!({
        "$schema": "https://json.schemastore.org/sarif-2.1.0.json",
        "version": "2.1.0",
        "runs": [{
            "tool": { "driver": {
                "name": "oast",
                "semanticVersion": env!("CARGO_PKG_VERSION"),
                "rules": rules,
            } },
            "columnKind": "unicodeCodePoints",
            "results": results,
        }],
    })
}

fn sarif_result(problem: &Diagnostic) -> Value {
    let level = match problem.severity {
        DiagnosticSeverity::Error => "error",
        DiagnosticSeverity::Warning => "warning",
    };
    let text = match &problem.hint {
        Some(hint) => format!("{}. {hint}", problem.message),
        None => problem.message.clone(),
    };
    json!({
        "ruleId": problem.code.as_str(),
        "level": level,
        "message": { "text": text },
        "locations": [{ "physicalLocation": {
            "artifactLocation": { "uri": path_to_uri(&problem.file) },
            "region": { "startLine": problem.place.line, "startColumn": problem.place.column },
        } }],
    })
}

/// Converts a relative path to a URI reference, escaping reserved characters.
fn path_to_uri(path: &str) -> String {
    let mut out = String::new();
    for byte in path.trim_start_matches("./").bytes() {
        match byte {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'.' | b'_' | b'~' | b'/' => {
                out.push(byte.into());
            }
            _ => {
                // Writing to a string does not fail.
                let _ = write!(out, "%{byte:02X}");
            }
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_problem_is_a_result_with_its_rule_and_place() {
        let bad = "apiVersion: oast/v1\nname: web\nteam: demo\nbkae: { from: debian-12 }\npublish: { image: web, channel: c }\n";
        let problems = oast_model::pipeline::parse_pipeline("./a b.yaml", bad).problems;
        let run = &sarif_log(problems.iter())["runs"][0];
        assert_eq!(run["tool"]["driver"]["rules"][0]["id"], "OAST-P0101");
        let result = &run["results"][0];
        assert_eq!(
            (&result["ruleId"], &result["level"]),
            (&json!("OAST-P0101"), &json!("error"))
        );
        let place = &result["locations"][0]["physicalLocation"];
        assert_eq!(place["artifactLocation"]["uri"], "a%20b.yaml");
        assert_eq!(place["region"], json!({ "startLine": 4, "startColumn": 1 }));
    }
}
