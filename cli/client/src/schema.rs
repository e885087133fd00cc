//! `oast schema`: prints the JSON Schemas that editors use for completion and validation.

use std::io::Write;

use oast_daemon::exit::ProcessExit;

/// Print the JSON Schema for pipelines, resources or policies
#[derive(Debug, clap::Args)]
pub struct Args {
    /// The kind of file
    #[arg(value_enum, default_value_t = SchemaKind::Pipeline)]
    kind: SchemaKind,
}

/// A kind of file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum SchemaKind {
    /// oast.yaml
    Pipeline,
    /// Resources for `oast apply`.
    Resource,
    /// Steps that an operator adds to every pipeline.
    Policy,
}

impl SchemaKind {
    /// The schema's text, with a trailing newline. A test in `model` checks these files against the
    /// types.
    pub const fn text(self) -> &'static str {
        match self {
            Self::Pipeline => include_str!("../../../docs/schema/pipeline.v1.json"),
            Self::Resource => include_str!("../../../docs/schema/resource.v1.json"),
            Self::Policy => include_str!("../../../docs/schema/policy.v1.json"),
        }
    }
}

/// Prints the schema.
pub fn run(args: &Args) -> anyhow::Result<ProcessExit> {
    anstream::stdout()
        .lock()
        .write_all(args.kind.text().as_bytes())?;
    Ok(ProcessExit::Ok)
}
