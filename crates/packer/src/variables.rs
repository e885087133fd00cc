//! The values of variables, locals and data sources.
//!
//! In order of precedence, a variable's value comes from an explicit assignment, variable files
//! (last first), `PKR_VAR_name`, or its default. Locals are evaluated in dependency order.

mod dependency;

use std::collections::{BTreeMap, BTreeSet};

use oast_model::document::suggest::nearest_match;
use oast_model::names::SecretName;

use crate::engine::{self, ActionContext};
use crate::environment::EvalEnvironment;
use crate::evaluate::{EvalScope, HclEvaluator, RootNames};
use crate::files::{TemplateFiles, resolve_template_path};
use crate::problem::{SourceFiles, TemplateProblem, TemplateProblems};
use crate::read::{self, ParsedTemplate, VariableBlock};
use crate::syntax::parser::HclParser;
use crate::syntax::{ExprKind, HclBlock, HclExpr, HclSpan, StringPart};
use crate::value::{DeferredReference, DeferredValue, HclType, HclValue};
use dependency::{DependencyNode, dependencies_of};

/// Maximum passes over JSON template variables that reference each other, as in Packer.
const PASSES: usize = 100;

/// Variable values supplied from outside the template.
#[derive(Debug, Clone, Default)]
pub struct VariableInputs {
    /// By name, as on Packer's command line.
    pub variables: BTreeMap<String, VariableValue>,
    /// Variable files; later files take precedence.
    pub files: Vec<String>,
    /// What `env()` and `PKR_VAR_name` read.
    pub environment: BTreeMap<String, String>,
    /// Whether unset variables are allowed, which is the case when inspecting a template instead of
    /// baking it.
    pub is_open: bool,
}

/// The value of a variable.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VariableValue {
    /// A string, parsed as HCL if the variable is not of type string.
    Text(String),
    /// A secret of the team.
    Secret(SecretName),
}

/// The resolved values of a template.
#[derive(Debug, Clone, Default)]
pub struct TemplateValues {
    /// `var`, `local`, `data`, `path` and `packer`.
    pub roots: RootNames,
    /// The source of each secret variable, by `var.name`. `None` if it is plain text or unset.
    pub secrets: BTreeMap<String, Option<SecretName>>,
    /// Secret variables whose value is given in plain text.
    pub plain: BTreeSet<String>,
    /// Variables that have no value.
    pub missing: BTreeSet<String>,
}

impl TemplateValues {
    fn object(&self, root: &str) -> Option<&BTreeMap<String, HclValue>> {
        match self.roots.get(root) {
            Some(HclValue::Object(items)) => Some(items),
            _ => None,
        }
    }

    /// The value of a variable.
    pub fn variable(&self, name: &str) -> Option<&HclValue> {
        self.object("var")?.get(name)
    }

    /// The value of a local.
    pub fn local(&self, name: &str) -> Option<&HclValue> {
        self.object("local")?.get(name)
    }
}

/// Resolves all values.
pub fn resolve_values(
    template: &ParsedTemplate,
    inputs: &VariableInputs,
    around: EvalEnvironment<'_>,
    sources: &mut SourceFiles,
    problems: &mut TemplateProblems,
) -> TemplateValues {
    let evaluator = HclEvaluator::new(around);
    let mut values = TemplateValues::default();
    let folder = if template.folder.is_empty() {
        "."
    } else {
        &template.folder
    };
    let path = [
        ("cwd", HclValue::from(".")),
        ("root", HclValue::from(folder)),
    ];
    let path = path.map(|(name, value)| (name.to_owned(), value));
    values.roots.insert("path", HclValue::Object(path.into()));
    let mut packer =
        BTreeMap::from([("version".to_owned(), HclValue::from(crate::PACKER_VERSION))]);
    // HashiCorp's registry supplies these to a running build.
    for name in ["iterationID", "versionFingerprint"] {
        let wait = DeferredReference::Machine(format!("packer.{name}"));
        packer.insert(name.to_owned(), HclValue::Later(DeferredValue::of(wait)));
    }
    values.roots.insert("packer", HclValue::Object(packer));
    // Older templates use variables that are defined only externally.
    let used =
        |name: &&String| template.is_json && sources.iter().any(|file| file.text.contains(*name));
    let undeclared = inputs.variables.keys().filter(used).cloned().collect();
    let file_values = read_variable_files(
        template,
        inputs,
        around.files,
        &evaluator,
        sources,
        problems,
    );
    let mut finding = ValueResolver {
        template,
        given: inputs,
        around,
        evaluator: &evaluator,
        values,
        problems,
    };
    finding.variables(file_values, &undeclared);
    finding.resolve_locals_and_data();
    finding.values
}

/// Reads the assignments in the variable files; the last one wins.
fn read_variable_files(
    template: &ParsedTemplate,
    inputs: &VariableInputs,
    files: &dyn TemplateFiles,
    evaluator: &HclEvaluator<'_>,
    sources: &mut SourceFiles,
    problems: &mut TemplateProblems,
) -> BTreeMap<String, (HclValue, HclSpan)> {
    let mut file_values = BTreeMap::new();
    let named_files = inputs
        .files
        .iter()
        .map(|path| (path, resolve_template_path(files, &template.folder, path)));
    let own = template
        .value_files
        .iter()
        .map(|path| (path, Ok(path.clone())));
    for (written, found) in own.chain(named_files) {
        let path = match found {
            Ok(path) => path,
            Err(why) => {
                let span = HclSpan {
                    file: sources.add(written.as_str(), ""),
                    ..HclSpan::default()
                };
                problems.push(TemplateProblem::reference(
                    span,
                    format!("the variables file {written} {why}"),
                ));
                continue;
            }
        };
        let Some((file, text)) = read::read_source_text(files, &path, sources, problems) else {
            continue;
        };
        for attribute in read::parse_variable_file(&text, &path, file, problems).attributes {
            let roots = RootNames::new();
            if let Some(value) =
                problems.take(evaluator.value(&attribute.value, EvalScope::of(&roots)))
            {
                // Older templates use such values without declaring them.
                if !template.is_json
                    && !template
                        .variables
                        .iter()
                        .any(|variable| variable.name == attribute.name)
                {
                    let message = format!("no variable `{}` is declared", attribute.name);
                    let mut problem = TemplateProblem::reference(attribute.span, message).warning();
                    let names = template
                        .variables
                        .iter()
                        .map(|variable| variable.name.as_str());
                    if let Some(near) = nearest_match(&attribute.name, names) {
                        problem = problem.hint(format!("did you mean `{near}`?"));
                    }
                    problems.push(problem);
                }
                file_values.insert(attribute.name, (value, attribute.value.span));
            }
        }
    }
    file_values
}

struct ValueResolver<'a> {
    template: &'a ParsedTemplate,
    given: &'a VariableInputs,
    around: EvalEnvironment<'a>,
    evaluator: &'a HclEvaluator<'a>,
    values: TemplateValues,
    problems: &'a mut TemplateProblems,
}

impl ValueResolver<'_> {
    /// `undeclared` are variables that have a value and need no declaration.
    fn variables(
        &mut self,
        file_values: BTreeMap<String, (HclValue, HclSpan)>,
        undeclared: &BTreeSet<String>,
    ) {
        for name in self.given.variables.keys() {
            let names = || {
                self.template
                    .variables
                    .iter()
                    .map(|variable| variable.name.as_str())
            };
            if !undeclared.contains(name) && !names().any(|known| known == name) {
                let message =
                    format!("a value was given for `{name}`, but no such variable is declared");
                let span = self.template.start();
                let mut problem = TemplateProblem::reference(span, message);
                if let Some(near) = nearest_match(name, names()) {
                    problem = problem.hint(format!("did you mean `{near}`?"));
                }
                self.problems.push(problem);
            }
        }
        let mut resolved_values = BTreeMap::new();
        if self.template.is_json {
            let file_values = file_values
                .iter()
                .map(|(name, (value, _))| (name.clone(), value.clone()));
            resolved_values.extend(file_values);
            for (name, answer) in &self.given.variables {
                let value = match answer {
                    VariableValue::Text(text) => HclValue::from(text.as_str()),
                    VariableValue::Secret(secret) => {
                        let reference = format!("var.{name}");
                        let secrets = &mut self.values.secrets;
                        secrets.insert(reference.clone(), Some(secret.clone()));
                        HclValue::Later(DeferredValue::of(DeferredReference::Secret(reference)))
                    }
                };
                resolved_values.insert(name.clone(), value);
            }
        }
        let mut open = Vec::new();
        // Variables whose value does not come from their default.
        let mut given_names = BTreeSet::new();
        for variable in &self.template.variables {
            let default = self.default(variable);
            // Without a declared type, use the default's.
            let kind = match (&variable.kind, &default) {
                (HclType::Any, Some(HclValue::Text(_))) => HclType::Text,
                (HclType::Any, Some(HclValue::Number(_))) => HclType::Number,
                (HclType::Any, Some(HclValue::Bool(_))) => HclType::Bool,
                (kind, _) => kind.clone(),
            };
            let reference = format!("var.{}", variable.name);
            let from_file = file_values.get(&variable.name);
            let environment = self
                .given
                .environment
                .get(&format!("PKR_VAR_{}", variable.name));
            let (value, span) = match self.given.variables.get(&variable.name) {
                Some(VariableValue::Secret(secret)) => {
                    self.values
                        .secrets
                        .insert(reference.clone(), Some(secret.clone()));
                    let later =
                        HclValue::Later(DeferredValue::of(DeferredReference::Secret(reference)));
                    resolved_values.insert(variable.name.clone(), later);
                    continue;
                }
                Some(VariableValue::Text(text)) => {
                    (self.parse_argument(text, &kind, variable), variable.span)
                }
                None => match (from_file, environment) {
                    (Some((value, span)), _) => (Some(value.clone()), *span),
                    (None, Some(text)) => {
                        (self.parse_argument(text, &kind, variable), variable.span)
                    }
                    (None, None) => (default, variable.span),
                },
            };
            let is_given = self.given.variables.contains_key(&variable.name);
            if is_given || from_file.is_some() || environment.is_some() {
                given_names.insert(variable.name.as_str());
            }
            let Some(value) = value else {
                // Many only configure the machine that Packer starts. A step reports the ones that
                // it needs.
                self.values.missing.insert(variable.name.clone());
                resolved_values.insert(
                    variable.name.clone(),
                    HclValue::Later(DeferredValue::of(DeferredReference::Variable(reference))),
                );
                continue;
            };
            let value = match kind.convert(value) {
                Ok(value) => value,
                Err(why) => {
                    let message = format!("variable `{}`: {why}", variable.name);
                    self.problems
                        .push(TemplateProblem::expression(span, message));
                    HclValue::Later(DeferredValue::of(DeferredReference::Variable(
                        reference.clone(),
                    )))
                }
            };
            if self.template.is_json && value.to_text().is_some_and(|text| text.contains("{{")) {
                open.push((variable, value.clone()));
            }
            resolved_values.insert(variable.name.clone(), value);
        }
        self.interpolate_variables(open, &mut resolved_values);
        for name in self.validate_variables(&resolved_values, &given_names) {
            let wait = DeferredReference::Variable(format!("var.{name}"));
            resolved_values.insert(name.clone(), HclValue::Later(DeferredValue::of(wait)));
            self.values.missing.insert(name);
        }
        for variable in self
            .template
            .variables
            .iter()
            .filter(|variable| variable.is_sensitive)
        {
            let reference = format!("var.{}", variable.name);
            let value = resolved_values.get_mut(&variable.name);
            if let Some(value) =
                value.filter(|value| !matches!(value, HclValue::Later(_) | HclValue::Null))
            {
                if value.to_text().is_none_or(|text| !text.is_empty()) {
                    self.values.plain.insert(reference.clone());
                }
                self.values.secrets.entry(reference.clone()).or_insert(None);
                *value = HclValue::Later(DeferredValue::of(DeferredReference::Secret(reference)));
            }
        }
        self.values
            .roots
            .insert("var", HclValue::Object(resolved_values));
    }

    fn default(&mut self, variable: &VariableBlock) -> Option<HclValue> {
        let expr = variable.default.as_ref()?;
        let around = EvalEnvironment {
            environment: Some(&self.given.environment),
            ..self.around
        };
        let roots = RootNames::new();
        let value = HclEvaluator::new(around).value(expr, EvalScope::of(&roots));
        // An invalid default has already been reported; the variable is still defined.
        let value = self.problems.take(value).unwrap_or(HclValue::Null);
        let is_empty = value.to_text().is_some_and(|text| text.is_empty());
        if is_env(expr) && is_empty && !is_proxy(variable) {
            // It comes from the Packer user's machine.
            return None;
        }
        // JSON nulls were removed earlier; in HCL, null is a value.
        Some(value)
    }

    /// Parses a command-line value: verbatim for strings, as HCL for all other types.
    fn parse_argument(
        &mut self,
        text: &str,
        kind: &HclType,
        variable: &VariableBlock,
    ) -> Option<HclValue> {
        if matches!(
            kind,
            HclType::Text | HclType::Any | HclType::Number | HclType::Bool
        ) {
            return Some(HclValue::from(text));
        }
        let mut wrong = TemplateProblems::default();
        let value = HclParser::new(text, 0, &mut wrong)
            .expression_alone()
            .ok()
            .and_then(|expr| {
                wrong.take(
                    self.evaluator
                        .value(&expr, EvalScope::of(&RootNames::new())),
                )
            });
        if value.is_none() {
            let why = wrong
                .iter()
                .next()
                .map_or("", |problem| problem.message.as_str());
            let message = format!(
                "the value given for `{}` is not of type {kind}: {why}",
                variable.name
            );
            let hint = "use HCL syntax, such as [\"a\", \"b\"]";
            self.problems
                .push(TemplateProblem::expression(variable.span, message).hint(hint));
        }
        Some(value.unwrap_or(HclValue::Null))
    }

    /// Resolves the variables of JSON templates, which may reference each other in any order.
    fn interpolate_variables(
        &mut self,
        mut open: Vec<(&VariableBlock, HclValue)>,
        resolved_values: &mut BTreeMap<String, HclValue>,
    ) {
        for _ in 0..PASSES {
            let before = open.len();
            let waiting: BTreeSet<&str> = open
                .iter()
                .map(|(variable, _)| variable.name.as_str())
                .collect();
            let mut left = Vec::new();
            let mut filled_values = Vec::new();
            for (variable, value) in open {
                let text = value.to_text().unwrap_or_default();
                let waits = std::cell::Cell::new(false);
                let variables = |name: &str| {
                    waits.set(waits.get() || waiting.contains(name));
                    resolved_values.get(name).cloned()
                };
                let environment = |name: &str| {
                    self.given
                        .environment
                        .get(name)
                        .cloned()
                        .unwrap_or_default()
                };
                let context = ActionContext {
                    around: self.around,
                    fields: &[],
                    variables: Some(&variables),
                    environment: Some(&environment),
                    build: None,
                    leaves_fields: true,
                };
                match engine::expand_template_string(&text, context) {
                    _ if waits.get() => left.push((variable, value)),
                    Ok(HclValue::Text(filled))
                        if filled.is_empty() && text.contains("env ") && !is_proxy(variable) =>
                    {
                        self.values.missing.insert(variable.name.clone());
                        let wait = DeferredReference::Variable(format!("var.{}", variable.name));
                        filled_values.push((
                            variable.name.clone(),
                            HclValue::Later(DeferredValue::of(wait)),
                        ));
                    }
                    Ok(filled) => filled_values.push((variable.name.clone(), filled)),
                    Err(why) => {
                        let message = format!("variable `{}`: {why}", variable.name);
                        self.problems
                            .push(TemplateProblem::expression(variable.span, message));
                    }
                }
            }
            drop(waiting);
            resolved_values.extend(filled_values);
            open = left;
            if open.is_empty() || open.len() == before {
                break;
            }
        }
        for (variable, _) in open {
            let message = format!("variable `{}` refers to itself", variable.name);
            self.problems
                .push(TemplateProblem::reference(variable.span, message));
        }
    }

    /// Checks values against their variables' validation rules. If unset variables are allowed, an
    /// invalid default counts as unset; those variables are returned.
    fn validate_variables(
        &mut self,
        resolved_values: &BTreeMap<String, HclValue>,
        given_names: &BTreeSet<&str>,
    ) -> Vec<String> {
        let mut unset = Vec::new();
        if self
            .template
            .variables
            .iter()
            .all(|variable| variable.rules.is_empty())
        {
            return unset;
        }
        let mut roots = self.values.roots.clone();
        roots.insert("var", HclValue::Object(resolved_values.clone()));
        // A message about a secret must not reveal it.
        let mut hidden = resolved_values.clone();
        for variable in self
            .template
            .variables
            .iter()
            .filter(|variable| variable.is_sensitive)
        {
            let wait = DeferredReference::Secret(format!("var.{}", variable.name));
            hidden.insert(
                variable.name.clone(),
                HclValue::Later(DeferredValue::of(wait)),
            );
        }
        let mut masked_roots = self.values.roots.clone();
        masked_roots.insert("var", HclValue::Object(hidden));
        for variable in &self.template.variables {
            for rule in &variable.rules {
                let holds = self.evaluator.value(&rule.condition, EvalScope::of(&roots));
                let holds = match holds {
                    // The error could contain the value.
                    Err(_) if variable.is_sensitive => {
                        let message = format!(
                            "the validation condition for variable `{}` cannot be evaluated",
                            variable.name
                        );
                        self.problems
                            .push(TemplateProblem::expression(rule.condition.span, message));
                        continue;
                    }
                    other => self.problems.take(other),
                };
                if holds != Some(HclValue::Bool(false)) {
                    continue;
                }
                if self.given.is_open && !given_names.contains(variable.name.as_str()) {
                    unset.push(variable.name.clone());
                    continue;
                }
                let why = rule.message.as_ref().and_then(|message| {
                    self.evaluator
                        .value(message, EvalScope::of(&masked_roots))
                        .ok()
                });
                let why = why.map_or(String::new(), |why| format!(": {why}"));
                let message = format!(
                    "the value of variable `{}` is not allowed{why}",
                    variable.name
                );
                self.problems
                    .push(TemplateProblem::expression(variable.span, message));
            }
        }
        unset
    }

    /// Evaluates locals and data sources in dependency order.
    fn resolve_locals_and_data(&mut self) {
        let template = self.template;
        let mut nodes: BTreeMap<DependencyNode<'_>, BTreeSet<DependencyNode<'_>>> = BTreeMap::new();
        for local in &template.locals {
            let node = DependencyNode::Local(&local.name);
            nodes.insert(node, dependencies_of(&local.value, template));
        }
        for data in &template.data {
            let [(kind, _), _] = data.labels.as_slice() else {
                continue;
            };
            let all = nodes.entry(DependencyNode::Data(kind)).or_default();
            for attribute in &data.body.attributes {
                all.extend(dependencies_of(&attribute.value, template));
            }
            all.remove(&DependencyNode::Data(kind));
        }
        self.values
            .roots
            .insert("local", HclValue::Object(BTreeMap::new()));
        self.values
            .roots
            .insert("data", HclValue::Object(BTreeMap::new()));
        let mut users: BTreeMap<DependencyNode<'_>, Vec<DependencyNode<'_>>> = BTreeMap::new();
        let mut open: BTreeMap<DependencyNode<'_>, usize> = BTreeMap::new();
        for (node, needs) in &nodes {
            open.insert(*node, needs.len());
            for need in needs {
                users.entry(*need).or_default().push(*node);
            }
        }
        let free = open.iter().filter(|(_, count)| **count == 0);
        let mut ready: Vec<DependencyNode<'_>> = free.map(|(node, _)| *node).collect();
        while let Some(node) = ready.pop() {
            open.remove(&node);
            match node {
                DependencyNode::Local(name) => {
                    let value = self.local(name);
                    self.insert("local", name, value);
                }
                DependencyNode::Data(kind) => {
                    let of_kind = |block: &&HclBlock| {
                        block.labels.first().is_some_and(|(label, _)| label == kind)
                    };
                    let blocks = template.data.iter().filter(of_kind);
                    let answers =
                        blocks.map(|block| (block.labels[1].0.clone(), self.data(kind, block)));
                    let answers: BTreeMap<String, HclValue> = answers.collect();
                    self.insert("data", kind, HclValue::Object(answers));
                }
            }
            for user in users.get(&node).into_iter().flatten() {
                if let Some(count) = open.get_mut(user) {
                    *count -= 1;
                    if *count == 0 {
                        ready.push(*user);
                    }
                }
            }
        }
        self.report_cycles(&nodes, &open);
    }

    /// Adds a value to a root object that is visible to expressions.
    fn insert(&mut self, root: &'static str, name: &str, value: HclValue) {
        if let Some(HclValue::Object(items)) = self.values.roots.get_mut(root) {
            items.insert(name.to_owned(), value);
        }
    }

    fn local(&mut self, name: &str) -> HclValue {
        let reference = format!("local.{name}");
        let local_block = self.template.locals.iter().find(|local| local.name == name);
        let Some(local) = local_block else {
            return HclValue::Null;
        };
        let value = self
            .evaluator
            .value(&local.value, EvalScope::of(&self.values.roots));
        let value = self.problems.take(value);
        let value = value.unwrap_or_else(|| {
            HclValue::Later(DeferredValue::of(DeferredReference::Variable(
                reference.clone(),
            )))
        });
        if local.is_sensitive && !matches!(value, HclValue::Later(_)) {
            self.values.plain.insert(reference.clone());
            self.values.secrets.insert(reference.clone(), None);
            return HclValue::Later(DeferredValue::of(DeferredReference::Secret(reference)));
        }
        value
    }

    /// Evaluates a data source. Only `null` can be evaluated without its plugin.
    fn data(&mut self, kind: &str, block: &HclBlock) -> HclValue {
        let (name, _) = &block.labels[1];
        if let ("null", Some(input)) = (kind, block.body.attribute("input")) {
            let value = self
                .evaluator
                .value(&input.value, EvalScope::of(&self.values.roots));
            let output = self.problems.take(value).unwrap_or(HclValue::Null);
            return HclValue::Object([("output".to_owned(), output)].into());
        }
        HclValue::Later(DeferredValue::of(DeferredReference::Plugin(format!(
            "data.{kind}.{name}"
        ))))
    }

    /// Reports the remaining nodes, which have cyclic dependencies.
    fn report_cycles(
        &mut self,
        nodes: &BTreeMap<DependencyNode<'_>, BTreeSet<DependencyNode<'_>>>,
        open: &BTreeMap<DependencyNode<'_>, usize>,
    ) {
        let mut visited: BTreeSet<DependencyNode<'_>> = BTreeSet::new();
        for start in open.keys() {
            // Each remaining node depends on another remaining node, so the walk reaches a cycle.
            let mut way = Vec::new();
            let mut at = *start;
            while visited.insert(at) {
                way.push(at);
                let next = nodes[&at].iter().find(|need| open.contains_key(need));
                at = next.copied().unwrap_or(at);
            }
            let Some(place) = way.iter().position(|node| *node == at) else {
                continue;
            };
            let round = way[place..].iter().chain([&at]);
            let names: Vec<String> = round.map(DependencyNode::display_name).collect();
            let first = self
                .template
                .locals
                .iter()
                .find(|local| DependencyNode::Local(&local.name) == at);
            let span = first.map_or_else(|| self.template.start(), |local| local.span);
            let message = format!("a value refers to itself: {}", names.join(" needs "));
            self.problems
                .push(TemplateProblem::reference(span, message));
        }
        for node in open.keys() {
            let (root, name) = match node {
                DependencyNode::Local(name) => ("local", name),
                DependencyNode::Data(name) => ("data", name),
            };
            let wait = DeferredReference::Variable(node.display_name());
            self.insert(root, name, HclValue::Later(DeferredValue::of(wait)));
        }
    }
}

/// Whether a variable passes on a proxy setting, which most machines leave unset.
fn is_proxy(variable: &VariableBlock) -> bool {
    variable.name.to_ascii_lowercase().ends_with("_proxy")
}

/// Whether it is `env("NAME")`, also in quotes.
fn is_env(expr: &HclExpr) -> bool {
    match &expr.kind {
        ExprKind::Call { name, .. } => name == "env",
        ExprKind::Template(parts) => {
            matches!(parts.as_slice(), [StringPart::Value(inner)] if is_env(inner))
        }
        _ => false,
    }
}
