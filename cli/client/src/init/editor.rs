//! The files with which VS Code completes and checks pipelines.

use oast_model::pipeline::PIPELINE_PATH;

/// Path of the pipeline schema in a repository.
pub(super) const PIPELINE_SCHEMA: &str = ".oast/schema/pipeline.v1.json";
/// Path of the resource schema in a repository.
pub(super) const RESOURCE_SCHEMA: &str = ".oast/schema/resource.v1.json";
/// Keeps the schemas, and itself, out of commits.
pub(super) const SCHEMA_IGNORE_FILE: &str = ".oast/schema/.gitignore";

pub(super) fn settings_json() -> String {
    let settings = serde_json::json!({
        "yaml.schemas": {
            format!("./{PIPELINE_SCHEMA}"): [PIPELINE_PATH],
            format!("./{RESOURCE_SCHEMA}"): ["farm.yaml", "farm/*.yaml"],
        }
    });
    format!("{settings:#}\n")
}

pub(super) fn extensions_json() -> String {
    let extensions = serde_json::json!({ "recommendations": ["redhat.vscode-yaml"] });
    format!("{extensions:#}\n")
}

/// An editor task that validates the pipeline and lists the problems, without needing an Oast
/// extension.
pub(super) fn tasks_json(run_arguments: &[String]) -> String {
    let run = [&["run".to_owned()], run_arguments].concat();
    let pattern = serde_json::json!({
        "regexp": "^(.+?):(\\d+):(\\d+): (error|warning)\\[([^\\]]+)\\]: (.*)$",
        "file": 1, "line": 2, "column": 3, "severity": 4, "code": 5, "message": 6,
    });
    const CHECK: &str = "oast: check";
    let tasks = serde_json::json!({
        "version": "2.0.0",
        "tasks": [
            {
                "label": CHECK,
                "type": "process",
                "command": "oast",
                "args": ["validate", "-o", "compact"],
                "problemMatcher": {
                    "owner": "oast",
                    "fileLocation": ["relative", "${workspaceFolder}"],
                    "pattern": pattern,
                },
            },
            {
                "label": "oast: run",
                "type": "process",
                "command": "oast",
                "args": run,
                // This task prints errors in human-readable form. The check before it has already
                // added them to the problem list.
                "dependsOn": CHECK,
                "problemMatcher": [],
            },
        ],
    });
    format!("{tasks:#}\n")
}
