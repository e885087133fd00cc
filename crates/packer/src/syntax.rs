//! The HCL syntax tree, with source positions.
//!
//! ```text
//! text --parser--> HclBody --+-- attributes, each with an expression
//!        \--text--/          '-- blocks, each with labels and a body
//! ```
//!
//! - [`parser`] parses bodies and `expression` parses expressions. After an error, parsing resumes
//!   on the next line, so one pass finds all errors.
//! - [`text`]: quoted strings and heredocs with their `${...}` and `%{...}`.
//! - [`json`]: JSON with source positions, for legacy templates.
//!
//! Nesting is bounded ([`parser::NESTING_MAX`], [`HEIGHT_MAX`]), so no input can exhaust the stack,
//! neither here nor where the tree is walked (docs/design/bakes.md#packer-templates).

mod expression;
pub mod json;
pub mod parser;
pub mod text;

pub use crate::problem::HclSpan;
use crate::value::HclNumber;

/// Maximum depth of an expression tree.
pub const HEIGHT_MAX: u16 = 160;

/// The contents of a file or a block.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct HclBody {
    /// `name = value`, in the order of the file, names unique.
    pub attributes: Vec<HclAttribute>,
    /// `kind "label" { ... }`, in the order of the file.
    pub blocks: Vec<HclBlock>,
}

impl HclBody {
    /// The attribute of this name.
    pub fn attribute(&self, name: &str) -> Option<&HclAttribute> {
        self.attributes
            .iter()
            .find(|attribute| attribute.name == name)
    }
}

/// `name = value`
#[derive(Debug, Clone, PartialEq)]
pub struct HclAttribute {
    /// The name.
    pub name: String,
    /// The location of the name.
    pub span: HclSpan,
    /// The value.
    pub value: HclExpr,
}

/// `kind "label" { ... }`
#[derive(Debug, Clone, PartialEq)]
pub struct HclBlock {
    /// The block type.
    pub kind: String,
    /// The labels between the type and the brace.
    pub labels: Vec<(String, HclSpan)>,
    /// Its contents.
    pub body: HclBody,
    /// From the first word to the brace.
    pub span: HclSpan,
}

/// An expression.
#[derive(Debug, Clone, PartialEq)]
pub struct HclExpr {
    /// Its kind.
    pub kind: ExprKind,
    /// Its location.
    pub span: HclSpan,
    /// The depth of the tree, including this node; at most [`HEIGHT_MAX`].
    height: u16,
}

/// The kind of an expression.
#[derive(Debug, Clone, PartialEq)]
pub enum ExprKind {
    /// `null`
    Null,
    /// `true`, `false`
    Bool(bool),
    /// `1.5`
    Number(HclNumber),
    /// A string template. If its only part is an interpolation, it has that value's type.
    Template(Vec<StringPart>),
    /// `[a, b]`
    List(Vec<HclExpr>),
    /// `{ key = value }`; a bare word as a key is a text.
    Object(Vec<(HclExpr, HclExpr)>),
    /// `var`, `local`, or a variable of a `for`.
    Name(String),
    /// `a.b`
    Field(Box<HclExpr>, String),
    /// `a[b]`
    Index(Box<HclExpr>, Box<HclExpr>),
    /// `a[*].b` and `a.*.b`: the accessors after the star are applied to each item.
    Splat(Box<HclExpr>, Vec<SplatAccess>),
    /// `!a`, `-a`
    Unary(UnaryOperator, Box<HclExpr>),
    /// `a + b`
    Binary(BinaryOperator, Box<HclExpr>, Box<HclExpr>),
    /// `a ? b : c`
    Conditional(Box<[HclExpr; 3]>),
    /// `f(a, b...)`
    Call {
        /// The function.
        name: String,
        /// The arguments.
        arguments: Vec<HclExpr>,
        /// Whether the last argument is a list whose items are the arguments.
        spread: bool,
    },
    /// `[for k, v in a : b if c]`, `{for k, v in a : b => c...}`
    For(Box<ForExpr>),
}

/// One accessor after a splat's star.
#[derive(Debug, Clone, PartialEq)]
pub enum SplatAccess {
    /// `.name`
    Field(String),
    /// `[expression]`
    Index(HclExpr),
}

/// A `for` expression.
#[derive(Debug, Clone, PartialEq)]
pub struct ForExpr {
    /// The variable that holds key or index, when there is one.
    pub key_name: Option<String>,
    /// The variable that holds the item.
    pub value_name: String,
    /// The collection to iterate over.
    pub items: HclExpr,
    /// The key of each result; none for a list.
    pub key: Option<HclExpr>,
    /// Each result.
    pub value: HclExpr,
    /// The condition that filters items.
    pub condition: Option<HclExpr>,
    /// The `...` suffix, which groups results with the same key into a list.
    pub grouped: bool,
}

/// A part of a string template.
#[derive(Debug, Clone, PartialEq)]
pub enum StringPart {
    /// Literal text.
    Text(String),
    /// `${...}`
    Value(HclExpr),
    /// `%{ if }`: the condition, and the two texts.
    If(HclExpr, Vec<StringPart>, Vec<StringPart>),
    /// `%{ for }`: the variable names, the collection, and the body for each item.
    For(Option<String>, String, HclExpr, Vec<StringPart>),
}

/// An operator before its operand.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UnaryOperator {
    /// `!`
    Not,
    /// `-`
    Minus,
}

/// An operator between its operands.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names of the operators say what they are")]
pub enum BinaryOperator {
    Or,
    And,
    Equal,
    NotEqual,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
    Add,
    Subtract,
    Multiply,
    Divide,
    Remainder,
}

impl HclExpr {
    /// Creates an expression. The parser rejects it if it is [`too deep`](Self::is_too_high).
    pub fn new(kind: ExprKind, span: HclSpan) -> Self {
        let below = match &kind {
            ExprKind::Null | ExprKind::Bool(_) | ExprKind::Number(_) | ExprKind::Name(_) => 0,
            ExprKind::Template(parts) => highest_part(parts),
            ExprKind::List(items) => max_height(items),
            ExprKind::Object(items) => items
                .iter()
                .map(|(key, value)| key.height.max(value.height))
                .max()
                .unwrap_or(0),
            ExprKind::Field(of, _) | ExprKind::Unary(_, of) => of.height,
            ExprKind::Index(of, by) | ExprKind::Binary(_, of, by) => of.height.max(by.height),
            ExprKind::Splat(of, then) => {
                let then = then.iter().map(|access| match access {
                    SplatAccess::Field(_) => 0,
                    SplatAccess::Index(by) => by.height,
                });
                of.height.max(then.max().unwrap_or(0))
            }
            ExprKind::Conditional(three) => max_height(three.as_slice()),
            ExprKind::Call { arguments, .. } => max_height(arguments),
            ExprKind::For(of) => {
                let optional = [&of.key, &of.condition];
                let optional = optional.into_iter().flatten().map(|expr| expr.height).max();
                let always = of.items.height.max(of.value.height);
                always.max(optional.unwrap_or(0))
            }
        };
        Self {
            kind,
            span,
            height: below.saturating_add(1),
        }
    }

    /// A string literal without interpolation.
    pub fn text(text: impl Into<String>, span: HclSpan) -> Self {
        Self::new(
            ExprKind::Template(vec![StringPart::Text(text.into())]),
            span,
        )
    }

    /// Whether walking the tree could exhaust a stack.
    pub const fn is_too_high(&self) -> bool {
        self.height > HEIGHT_MAX
    }

    /// The string, if it has no interpolation.
    pub fn literal(&self) -> Option<&str> {
        match &self.kind {
            ExprKind::Template(parts) => match parts.as_slice() {
                [] => Some(""),
                [StringPart::Text(text)] => Some(text),
                _ => None,
            },
            _ => None,
        }
    }

    /// Calls `on_reference` for each `a.b` in the expression whose `a` is a plain name, such as
    /// `var.region`.
    pub fn references<'a>(&'a self, on_reference: &mut dyn FnMut(&'a str, &'a str, HclSpan)) {
        match &self.kind {
            ExprKind::Null | ExprKind::Bool(_) | ExprKind::Number(_) | ExprKind::Name(_) => {}
            ExprKind::Template(parts) => part_references(parts, on_reference),
            ExprKind::List(items) => items.iter().for_each(|item| item.references(on_reference)),
            ExprKind::Object(items) => items.iter().for_each(|(key, value)| {
                key.references(on_reference);
                value.references(on_reference);
            }),
            ExprKind::Field(of, name) => match &of.kind {
                ExprKind::Name(root) => on_reference(root, name, self.span),
                _ => of.references(on_reference),
            },
            ExprKind::Index(of, by) => {
                match (&of.kind, by.literal()) {
                    (ExprKind::Name(root), Some(name)) => on_reference(root, name, self.span),
                    _ => of.references(on_reference),
                }
                by.references(on_reference);
            }
            ExprKind::Unary(_, of) => of.references(on_reference),
            ExprKind::Binary(_, left, right) => {
                left.references(on_reference);
                right.references(on_reference);
            }
            ExprKind::Splat(of, then) => {
                of.references(on_reference);
                for access in then {
                    if let SplatAccess::Index(by) = access {
                        by.references(on_reference);
                    }
                }
            }
            ExprKind::Conditional(three) => {
                three.iter().for_each(|expr| expr.references(on_reference))
            }
            ExprKind::Call { arguments, .. } => {
                arguments
                    .iter()
                    .for_each(|expr| expr.references(on_reference));
            }
            ExprKind::For(of) => {
                let optional = [&of.key, &of.condition].into_iter().flatten();
                [&of.items, &of.value]
                    .into_iter()
                    .chain(optional)
                    .for_each(|expr| expr.references(on_reference));
            }
        }
    }
}

fn part_references<'a>(
    parts: &'a [StringPart],
    on_reference: &mut dyn FnMut(&'a str, &'a str, HclSpan),
) {
    for part in parts {
        match part {
            StringPart::Text(_) => {}
            StringPart::Value(value) => value.references(on_reference),
            StringPart::If(condition, then, otherwise) => {
                condition.references(on_reference);
                part_references(then, on_reference);
                part_references(otherwise, on_reference);
            }
            StringPart::For(_, _, items, each) => {
                items.references(on_reference);
                part_references(each, on_reference);
            }
        }
    }
}

fn max_height(items: &[HclExpr]) -> u16 {
    items.iter().map(|item| item.height).max().unwrap_or(0)
}

fn highest_part(parts: &[StringPart]) -> u16 {
    let height = |part: &StringPart| match part {
        StringPart::Text(_) => 0,
        StringPart::Value(value) => value.height,
        StringPart::If(condition, then, otherwise) => condition
            .height
            .max(highest_part(then).saturating_add(1))
            .max(highest_part(otherwise).saturating_add(1)),
        StringPart::For(_, _, items, each) => {
            items.height.max(highest_part(each).saturating_add(1))
        }
    };
    parts.iter().map(height).max().unwrap_or(0)
}
