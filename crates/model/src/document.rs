//! Reads user-written YAML into a tree with source positions, and collects diagnostics.
//!
//! ```text
//! text --yaml--> YamlNode (values with positions) --DocumentReader--> validated types
//!                    \________________________/ each adds to Vec<Diagnostic>
//! ```
//!
//! A deserializer stops at its first error; users want all of them at once. So the tree is read key
//! by key, with [`DocumentReader`] holding the position, the path and the list of problems
//! (docs/design/code.md#file-formats).

pub mod diagnostic;
mod explain;
pub mod expression;
pub mod image_reference;
pub mod node;
pub mod print;
pub mod reader;
pub mod rules;
pub mod yaml;

pub use diagnostic::{Diagnostic, DiagnosticCode, DiagnosticSeverity, TextSpan};
pub use node::{YamlKey, YamlNode, YamlValue};
pub use oast_types::{suggest, text};
pub use reader::DocumentReader;

/// The result of reading a file: the checked value if there are no errors, and all diagnostics.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CheckedDocument<T> {
    /// Present exactly when no problem is an error.
    pub value: Option<T>,
    /// In the order of the file.
    pub problems: Vec<Diagnostic>,
}

impl<T> CheckedDocument<T> {
    /// The value, or the problems.
    pub fn into_result(self) -> Result<T, Vec<Diagnostic>> {
        self.value.ok_or(self.problems)
    }
}
