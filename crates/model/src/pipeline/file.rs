//! Prints pipelines, and builds the JSON Schemas of pipeline and policy files.

use super::Pipeline;
use super::policy::PolicyDocument;
use crate::document::print;
use crate::format::{JsonValue, SchemaDefinitions, ValueFormat};

/// Returns the pipeline in the form of its file, including most defaults.
pub fn to_value(pipeline: &Pipeline) -> JsonValue {
    Pipeline::FORMAT.print(pipeline)
}

/// Returns the pipeline as a YAML file.
pub fn to_yaml(pipeline: &Pipeline) -> String {
    print::to_yaml(&to_value(pipeline))
}

/// Returns the JSON Schema of a pipeline file.
pub fn pipeline_schema() -> JsonValue {
    let mut definitions = SchemaDefinitions::default();
    let root = Pipeline::FORMAT.schema(&mut definitions);
    definitions.into_document("pipeline", root)
}

/// Returns the JSON Schema of a policy file.
pub fn policy_schema() -> JsonValue {
    let mut definitions = SchemaDefinitions::default();
    let root = PolicyDocument::FORMAT.schema(&mut definitions);
    definitions.into_document("policy", root)
}
