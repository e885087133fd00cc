//! Evaluates expressions.
//!
//! Every evaluation step and allocated byte is charged to one budget ([`FUEL`]), which bounds the
//! time and memory of any template.

use std::cell::Cell;
use std::collections::BTreeMap;

use oast_model::document::suggest::nearest_match;

use self::access::{
    TextBuilder, expect_bool, expect_number, finite_number, get_attribute, get_by_index,
    iteration_pairs, unknown_name,
};
use crate::environment::EvalEnvironment;
use crate::functions;
use crate::problem::{SourceFiles, TemplateProblem, TemplateProblems};
use crate::syntax::parser::HclParser;
use crate::syntax::{
    BinaryOperator, ExprKind, ForExpr, HclExpr, HclSpan, SplatAccess, StringPart, UnaryOperator,
};
use crate::value::{HclNumber, HclValue};

mod access;
mod kind;

pub use kind::kind;

/// The budget for all expressions of a template, in steps and bytes of values.
pub const FUEL: u64 = 48 << 20;
/// Maximum nesting depth of template files.
const FILES_DEEP: u32 = 4;

/// A value or an evaluation error.
pub type EvalResult<T = HclValue> = Result<T, Box<TemplateProblem>>;

/// The top-level names, such as `var` and `local`. Each is an object.
pub type RootNames = BTreeMap<&'static str, HclValue>;

/// A name bound in only part of an expression.
#[derive(Debug, Clone, Copy)]
pub struct ScopeFrame<'a> {
    name: &'a str,
    value: &'a HclValue,
    outer: Option<&'a ScopeFrame<'a>>,
}

impl<'a> ScopeFrame<'a> {
    /// Binds a name on top of the existing bindings.
    pub const fn new(
        name: &'a str,
        value: &'a HclValue,
        outer: Option<&'a ScopeFrame<'a>>,
    ) -> Self {
        Self { name, value, outer }
    }
}

/// Evaluates expressions.
#[derive(Debug)]
pub struct HclEvaluator<'a> {
    /// The environment.
    pub around: EvalEnvironment<'a>,
    fuel: Cell<u64>,
    deep: Cell<u32>,
}

/// The scope in which an expression is evaluated.
#[derive(Debug, Clone, Copy)]
pub struct EvalScope<'a> {
    /// Global names.
    pub roots: &'a RootNames,
    /// The variables passed to a template file.
    pub names: Option<&'a BTreeMap<String, HclValue>>,
    /// Local names.
    pub frame: Option<&'a ScopeFrame<'a>>,
}

/// The empty scope for template files, which cannot see the template's names.
static NOTHING: &RootNames = &RootNames::new();

impl<'a> EvalScope<'a> {
    /// A scope with only the global names.
    pub const fn of(roots: &'a RootNames) -> Self {
        Self {
            roots,
            names: None,
            frame: None,
        }
    }

    fn find(&self, name: &str) -> Option<&'a HclValue> {
        let mut frame = self.frame;
        while let Some(inner) = frame {
            if inner.name == name {
                return Some(inner.value);
            }
            frame = inner.outer;
        }
        let names = self.names.and_then(|names| names.get(name));
        names.or_else(|| self.roots.get(name))
    }

    /// Resolves an expression by reference where possible, so that the enclosing value is not
    /// copied.
    fn borrowed(&self, expr: &HclExpr) -> Option<&'a HclValue> {
        match &expr.kind {
            ExprKind::Name(name) => self.find(name),
            ExprKind::Field(of, name) => match self.borrowed(of)? {
                HclValue::Object(items) => items.get(name),
                // Most fields of `build` are unknown. Each known one is a name of its own.
                HclValue::Later(_) if matches!(&of.kind, ExprKind::Name(root) if root == "build") => {
                    self.find(&format!("build.{name}"))
                }
                _ => None,
            },
            ExprKind::Index(of, by) => match self.borrowed(of)? {
                HclValue::Object(items) => items.get(by.literal()?),
                _ => None,
            },
            _ => None,
        }
    }
}

fn eval_error<T>(span: HclSpan, message: impl Into<String>) -> EvalResult<T> {
    Err(Box::new(TemplateProblem::expression(span, message)))
}

impl<'a> HclEvaluator<'a> {
    /// Creates an evaluator with a full budget.
    pub const fn new(around: EvalEnvironment<'a>) -> Self {
        Self {
            around,
            fuel: Cell::new(FUEL),
            deep: Cell::new(0),
        }
    }

    fn consume_fuel(&self, span: HclSpan, cost: usize) -> EvalResult<()> {
        let cost = u64::try_from(cost).unwrap_or(u64::MAX);
        match self.fuel.get().checked_sub(cost) {
            Some(left) => {
                self.fuel.set(left);
                Ok(())
            }
            None => {
                // Later evaluations would only report the same error.
                self.fuel.set(0);
                eval_error(
                    span,
                    "the template's expressions take too much time or memory to evaluate",
                )
            }
        }
    }

    /// The value of an expression.
    pub fn value(&self, expr: &HclExpr, scope: EvalScope<'_>) -> EvalResult {
        self.consume_fuel(expr.span, 1)?;
        if let Some(borrowed_value) = scope.borrowed(expr) {
            self.consume_fuel(expr.span, borrowed_value.size())?;
            return Ok(borrowed_value.clone());
        }
        match &expr.kind {
            ExprKind::Null => Ok(HclValue::Null),
            ExprKind::Bool(truth) => Ok(HclValue::Bool(*truth)),
            ExprKind::Number(number) => Ok(HclValue::Number(*number)),
            ExprKind::Template(parts) => match parts.as_slice() {
                [StringPart::Value(only)] => self.value(only, scope),
                parts => {
                    let mut text = TextBuilder::default();
                    self.fill(parts, scope, expr.span, &mut text)?;
                    Ok(text.finish())
                }
            },
            ExprKind::List(items) => {
                self.consume_fuel(expr.span, items.len() * 32)?;
                let items = items.iter().map(|item| self.value(item, scope));
                items
                    .collect::<EvalResult<Vec<HclValue>>>()
                    .map(HclValue::List)
            }
            ExprKind::Object(items) => self.object(items, scope),
            ExprKind::Name(name) => unknown_name(name, scope, expr.span),
            ExprKind::Field(of, name) => {
                let value = self.value(of, scope)?;
                get_attribute(value, name, of, expr.span)
            }
            ExprKind::Index(of, by) => {
                let value = self.value(of, scope)?;
                let by = self.value(by, scope)?;
                get_by_index(value, &by, of, expr.span)
            }
            ExprKind::Splat(of, then) => self.splat(of, then, scope),
            ExprKind::Unary(operator, of) => {
                let value = self.value(of, scope)?;
                match (operator, value) {
                    (_, HclValue::Later(later)) => Ok(HclValue::Later(later.derived())),
                    (UnaryOperator::Not, value) => {
                        expect_bool(value, of.span).map(|truth| HclValue::Bool(!truth))
                    }
                    (UnaryOperator::Minus, value) => match expect_number(value, of.span)? {
                        HclNumber::Whole(whole) if whole != i64::MIN => Ok(HclValue::from(-whole)),
                        other => finite_number(-other.float(), expr.span),
                    },
                }
            }
            ExprKind::Binary(operator, left, right) => {
                self.binary(*operator, left, right, scope, expr.span)
            }
            ExprKind::Conditional(three) => {
                let [condition, then, otherwise] = three.as_ref();
                match self.value(condition, scope)? {
                    HclValue::Later(later) => Ok(HclValue::Later(later.derived())),
                    condition_value => {
                        let holds = expect_bool(condition_value, condition.span)?;
                        self.value(if holds { then } else { otherwise }, scope)
                    }
                }
            }
            ExprKind::Call {
                name,
                arguments,
                spread,
            } => self.call(name, arguments, *spread, scope, expr.span),
            ExprKind::For(of) => self.comprehension(of, scope, expr.span),
        }
    }

    fn object(&self, items: &[(HclExpr, HclExpr)], scope: EvalScope<'_>) -> EvalResult {
        let mut object = BTreeMap::new();
        for (key_expr, item) in items {
            let key = self.value(key_expr, scope)?;
            if let HclValue::Later(later) = key {
                return Ok(HclValue::Later(later.derived()));
            }
            let Some(key) = key.to_text() else {
                let message = format!("a key must be a string, found {}", key.kind());
                return eval_error(key_expr.span, message);
            };
            self.consume_fuel(key_expr.span, 64 + key.len())?;
            object.insert(key, self.value(item, scope)?);
        }
        Ok(HclValue::Object(object))
    }

    /// Appends the evaluated parts of a string.
    fn fill(
        &self,
        parts: &[StringPart],
        scope: EvalScope<'_>,
        span: HclSpan,
        text: &mut TextBuilder,
    ) -> EvalResult<()> {
        for part in parts {
            match part {
                StringPart::Text(known_text) => {
                    self.consume_fuel(span, known_text.len())?;
                    text.known.push_str(known_text);
                }
                StringPart::Value(expr) => {
                    let value = self.value(expr, scope)?;
                    if let HclValue::Later(later) = value {
                        text.push_deferred(later);
                        continue;
                    }
                    let Some(known_text) = value.to_text() else {
                        let message = format!("{} cannot be part of a string", value.kind());
                        let hint = match value {
                            HclValue::List(_) => {
                                "use `join(\", \", ...)` to convert a list to a string"
                            }
                            HclValue::Null => {
                                "use `coalesce(..., \"\")` to replace null with another value"
                            }
                            _ => "use `jsonencode(...)` to convert it to a string",
                        };
                        return Err(Box::new(
                            TemplateProblem::expression(expr.span, message).hint(hint),
                        ));
                    };
                    self.consume_fuel(span, known_text.len())?;
                    text.known.push_str(&known_text);
                }
                StringPart::If(condition, then, otherwise) => match self.value(condition, scope)? {
                    HclValue::Later(later) => text.push_deferred(later.derived()),
                    value => {
                        let holds = expect_bool(value, condition.span)?;
                        self.fill(if holds { then } else { otherwise }, scope, span, text)?;
                    }
                },
                StringPart::For(key_name, value_name, items, each) => {
                    let value = self.value(items, scope)?;
                    if let HclValue::Later(later) = &value {
                        text.push_deferred(later.derived());
                        continue;
                    }
                    for (key, item) in iteration_pairs(value, items.span)? {
                        let outer = ScopeFrame::new(value_name, &item, scope.frame);
                        let with_key;
                        let frame = match key_name {
                            None => &outer,
                            Some(name) => {
                                with_key = ScopeFrame::new(name, &key, Some(&outer));
                                &with_key
                            }
                        };
                        let inner = EvalScope {
                            frame: Some(frame),
                            ..scope
                        };
                        self.consume_fuel(span, 1)?;
                        self.fill(each, inner, span, text)?;
                    }
                }
            }
        }
        Ok(())
    }

    fn splat(&self, of: &HclExpr, then: &[SplatAccess], scope: EvalScope<'_>) -> EvalResult {
        let items = match self.value(of, scope)? {
            HclValue::Later(later) => return Ok(HclValue::Later(later.derived())),
            HclValue::Null => Vec::new(),
            HclValue::List(items) => items,
            single => vec![single],
        };
        let each = |mut item: HclValue| {
            for access in then {
                self.consume_fuel(of.span, 1)?;
                item = match access {
                    SplatAccess::Field(name) => get_attribute(item, name, of, of.span)?,
                    SplatAccess::Index(by) => {
                        get_by_index(item, &self.value(by, scope)?, of, by.span)?
                    }
                };
            }
            Ok(item)
        };
        let items: EvalResult<Vec<HclValue>> = items.into_iter().map(each).collect();
        items.map(HclValue::List)
    }

    fn binary(
        &self,
        operator: BinaryOperator,
        left_expr: &HclExpr,
        right_expr: &HclExpr,
        scope: EvalScope<'_>,
        span: HclSpan,
    ) -> EvalResult {
        let left = self.value(left_expr, scope)?;
        let right = self.value(right_expr, scope)?;
        // A known operand may determine the result alone.
        if let BinaryOperator::And | BinaryOperator::Or = operator {
            let decides = operator == BinaryOperator::Or;
            let sides = [(&left, left_expr), (&right, right_expr)];
            let mut open = None;
            for (side, expr) in sides {
                match side {
                    HclValue::Later(later) => open = Some(later),
                    known if expect_bool(known.clone(), expr.span)? == decides => {
                        return Ok(HclValue::Bool(decides));
                    }
                    _ => {}
                }
            }
            return Ok(open.map_or(HclValue::Bool(!decides), |later| {
                HclValue::Later(later.derived())
            }));
        }
        if let Some(later) = left.find_deferred().or_else(|| right.find_deferred()) {
            return Ok(HclValue::Later(later.derived()));
        }
        match operator {
            BinaryOperator::Equal => return Ok(HclValue::Bool(left == right)),
            BinaryOperator::NotEqual => return Ok(HclValue::Bool(left != right)),
            _ => {}
        }
        let left = expect_number(left, left_expr.span)?;
        let right = expect_number(right, right_expr.span)?;
        let (a, b) = (left.float(), right.float());
        let whole = |with: fn(i64, i64) -> Option<i64>| {
            let (left, right) = (left.as_integer()?, right.as_integer()?);
            with(left, right).map(HclValue::from)
        };
        Ok(match operator {
            BinaryOperator::Less => HclValue::Bool(a < b),
            BinaryOperator::LessOrEqual => HclValue::Bool(a <= b),
            BinaryOperator::Greater => HclValue::Bool(a > b),
            BinaryOperator::GreaterOrEqual => HclValue::Bool(a >= b),
            BinaryOperator::Divide | BinaryOperator::Remainder if b == 0.0 => {
                return eval_error(right_expr.span, "division by zero");
            }
            BinaryOperator::Add => {
                whole(i64::checked_add).map_or_else(|| finite_number(a + b, span), Ok)?
            }
            BinaryOperator::Subtract => {
                whole(i64::checked_sub).map_or_else(|| finite_number(a - b, span), Ok)?
            }
            BinaryOperator::Multiply => {
                whole(i64::checked_mul).map_or_else(|| finite_number(a * b, span), Ok)?
            }
            BinaryOperator::Remainder => {
                whole(i64::checked_rem).map_or_else(|| finite_number(a % b, span), Ok)?
            }
            _ => finite_number(a / b, span)?,
        })
    }

    fn comprehension(&self, of: &ForExpr, scope: EvalScope<'_>, span: HclSpan) -> EvalResult {
        let items = self.value(&of.items, scope)?;
        if let HclValue::Later(later) = &items {
            return Ok(HclValue::Later(later.derived()));
        }
        let mut list = Vec::new();
        let mut object: BTreeMap<String, HclValue> = BTreeMap::new();
        for (key, item) in iteration_pairs(items, of.items.span)? {
            self.consume_fuel(span, 32)?;
            let outer = ScopeFrame::new(&of.value_name, &item, scope.frame);
            let with_key;
            let frame = match &of.key_name {
                None => &outer,
                Some(name) => {
                    with_key = ScopeFrame::new(name, &key, Some(&outer));
                    &with_key
                }
            };
            let inner = EvalScope {
                frame: Some(frame),
                ..scope
            };
            if let Some(condition) = &of.condition {
                match self.value(condition, inner)? {
                    HclValue::Later(later) => return Ok(HclValue::Later(later.derived())),
                    value => {
                        if !expect_bool(value, condition.span)? {
                            continue;
                        }
                    }
                }
            }
            let Some(key) = &of.key else {
                list.push(self.value(&of.value, inner)?);
                continue;
            };
            let name = self.value(key, inner)?;
            if let HclValue::Later(later) = name {
                return Ok(HclValue::Later(later.derived()));
            }
            let Some(name) = name.to_text() else {
                return eval_error(
                    key.span,
                    format!("a key must be a string, found {}", name.kind()),
                );
            };
            let value = self.value(&of.value, inner)?;
            self.consume_fuel(span, 64 + name.len())?;
            match (object.get_mut(&name), of.grouped) {
                (Some(HclValue::List(group)), true) => group.push(value),
                (None, true) => drop(object.insert(name, HclValue::List(vec![value]))),
                (None, false) => drop(object.insert(name, value)),
                (Some(_), _) => {
                    let message = format!("two items have the key {name:?}");
                    let hint = "add `...` after the value to group items with the same key";
                    return Err(Box::new(
                        TemplateProblem::expression(key.span, message).hint(hint),
                    ));
                }
            }
        }
        Ok(if of.key.is_some() {
            HclValue::Object(object)
        } else {
            HclValue::List(list)
        })
    }

    fn call(
        &self,
        name: &str,
        arguments: &[HclExpr],
        spread: bool,
        scope: EvalScope<'_>,
        span: HclSpan,
    ) -> EvalResult {
        match name {
            "try" => {
                let mut last = None;
                for argument in arguments {
                    match self.value(argument, scope) {
                        Ok(value) => return Ok(value),
                        Err(problem) => last = Some(problem),
                    }
                }
                let why = last.map_or(String::new(), |problem| format!(": {}", problem.message));
                return eval_error(
                    span,
                    format!("none of the arguments to `try` can be evaluated{why}"),
                );
            }
            "can" => {
                let [only] = arguments else {
                    return eval_error(span, "`can` takes one argument");
                };
                return Ok(HclValue::Bool(self.value(only, scope).is_ok()));
            }
            "convert" => {
                let [value, kind] = arguments else {
                    return eval_error(span, "`convert` takes a value and a type");
                };
                let kind = kind::kind(kind)?;
                let value = self.value(value, scope)?;
                return kind.convert(value).or_else(|why| eval_error(span, why));
            }
            _ => {}
        }
        let mut values = Vec::with_capacity(arguments.len());
        for argument in arguments {
            values.push(self.value(argument, scope)?);
        }
        if spread {
            match values.pop() {
                Some(HclValue::List(items)) => values.extend(items),
                Some(HclValue::Later(later)) => return Ok(HclValue::Later(later.derived())),
                _ => return eval_error(span, "`...` must follow a list"),
            }
        }
        if let Some(later) = functions::deferred_argument(name, &values) {
            return Ok(HclValue::Later(later.derived()));
        }
        let result = match name {
            "templatefile" => return self.template_file(&values, span),
            _ => functions::call_function(name, &values, self.around),
        };
        match result {
            Ok(value) => {
                self.consume_fuel(span, value.size())?;
                Ok(value)
            }
            Err(why) => {
                let mut problem = TemplateProblem::expression(span, format!("`{name}`: {why}"));
                if !functions::is_known(name) {
                    problem =
                        TemplateProblem::reference(span, format!("there is no function `{name}`"));
                    if let Some(near) = nearest_match(name, functions::NAMES) {
                        problem = problem.hint(format!("did you mean `{near}`?"));
                    }
                }
                Err(Box::new(problem))
            }
        }
    }

    /// Renders a repository file as a template with the given values.
    fn template_file(&self, values: &[HclValue], span: HclSpan) -> EvalResult {
        let [HclValue::Text(path), HclValue::Object(names)] = values else {
            return eval_error(span, "`templatefile` takes a path and an object");
        };
        if self.deep.get() >= FILES_DEEP {
            return eval_error(span, "templates include each other recursively");
        }
        let text = functions::read_text(self.around, path);
        let text = text.or_else(|why| eval_error(span, format!("`templatefile`: {why}")))?;
        self.consume_fuel(span, text.len())?;
        let mut problems = TemplateProblems::default();
        let parsed = HclParser::new(&text, 0, &mut problems).template_alone();
        let mut sources = SourceFiles::default();
        sources.add(path.clone(), text.as_str());
        let at = |problem: &TemplateProblem| {
            let line = sources.line(problem.span);
            format!("`templatefile`: {path}, line {line}: {}", problem.message)
        };
        let Ok(template) = parsed else {
            let first = problems.iter().next().map(at);
            return eval_error(span, first.unwrap_or_default());
        };
        let scope = EvalScope {
            names: Some(names),
            ..EvalScope::of(NOTHING)
        };
        self.deep.set(self.deep.get() + 1);
        let filled = self.value(&template, scope);
        self.deep.set(self.deep.get() - 1);
        match filled {
            Ok(value) => match value.to_text() {
                Some(text) => Ok(HclValue::Text(text)),
                None => Ok(value),
            },
            Err(problem) => eval_error(span, at(&problem)),
        }
    }
}
