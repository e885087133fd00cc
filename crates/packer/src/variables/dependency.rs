//! Finds the locals and data sources that an expression depends on.

use std::collections::BTreeSet;

use crate::read::ParsedTemplate;
use crate::syntax::HclExpr;

/// A node in the dependency graph.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum DependencyNode<'a> {
    Local(&'a str),
    /// All data sources of a type.
    Data(&'a str),
}

impl DependencyNode<'_> {
    pub(super) fn display_name(&self) -> String {
        match self {
            Self::Local(name) => format!("local.{name}"),
            Self::Data(kind) => format!("data.{kind}"),
        }
    }
}

pub(super) fn dependencies_of<'a>(
    expr: &'a HclExpr,
    template: &ParsedTemplate,
) -> BTreeSet<DependencyNode<'a>> {
    let mut dependencies = BTreeSet::new();
    expr.references(&mut |root, name, _| match root {
        "local" if template.locals.iter().any(|local| local.name == name) => {
            dependencies.insert(DependencyNode::Local(name));
        }
        "data" if template.data.iter().any(|data| data.labels[0].0 == name) => {
            dependencies.insert(DependencyNode::Data(name));
        }
        _ => {}
    });
    dependencies
}
