//! Evaluates the values of an ARM template. What it does not implement is an error.
//!
//! `deployment.rs` orders the template's resources and creates them.

use serde_json::{Map, Value, json};

mod expression;
mod functions;
mod parameters;

use expression::Expression;
pub(crate) use functions::{guid, resource_id};

/// The resource group of a deployment.
#[derive(Clone, Debug)]
pub(crate) struct DeploymentGroup {
    pub(crate) subscription: String,
    pub(crate) name: String,
    pub(crate) location: String,
}

impl DeploymentGroup {
    pub(crate) fn id(&self) -> String {
        format!(
            "/subscriptions/{}/resourceGroups/{}",
            self.subscription, self.name
        )
    }
}

/// Returns the body of the resource with an ID.
pub(crate) type ResourceLookup<'a> = &'a dyn Fn(&str) -> Option<Value>;

/// Everything that an expression can refer to.
#[derive(Clone)]
pub(crate) struct TemplateScope<'a> {
    template: &'a Value,
    parameters: &'a Map<String, Value>,
    group: &'a DeploymentGroup,
    /// The index of the enclosing resource loop.
    resource_index: Option<u64>,
    /// The indices of the enclosing property loops, by name.
    loops: Vec<(String, u64)>,
    /// Absent where Azure forbids `reference()`: in variables, names, conditions and counts.
    resources: Option<ResourceLookup<'a>>,
}

impl<'a> TemplateScope<'a> {
    pub(crate) fn new(
        template: &'a Value,
        parameters: &'a Map<String, Value>,
        group: &'a DeploymentGroup,
    ) -> TemplateScope<'a> {
        TemplateScope {
            template,
            parameters,
            group,
            resource_index: None,
            loops: Vec::new(),
            resources: None,
        }
    }

    /// The scope of one copy of a resource.
    pub(crate) fn at(&self, resource_index: Option<u64>) -> TemplateScope<'a> {
        TemplateScope {
            resource_index,
            ..self.clone()
        }
    }

    /// The same scope, in which `reference()` works.
    pub(crate) fn reading(&self, resources: ResourceLookup<'a>) -> TemplateScope<'a> {
        TemplateScope {
            resources: Some(resources),
            ..self.clone()
        }
    }

    /// Evaluates every variable, as Azure does before it creates anything.
    pub(crate) fn check_variables(&self) -> Result<(), String> {
        self.value(&self.template["variables"]).map(drop)
    }

    /// Evaluates the expressions and property loops in a value.
    pub(crate) fn value(&self, value: &Value) -> Result<Value, String> {
        match value {
            Value::String(text) => self.string(text),
            Value::Array(items) => items.iter().map(|item| self.value(item)).collect(),
            Value::Object(members) => {
                let mut object = Map::new();
                for (name, member) in members {
                    if let ("copy", Value::Array(loops)) = (name.as_str(), member) {
                        for copy in loops {
                            object.insert(self.text(&copy["name"])?, self.repeat(copy)?);
                        }
                    } else {
                        object.insert(self.text(&json!(name))?, self.value(member)?);
                    }
                }
                Ok(Value::Object(object))
            }
            _ => Ok(value.clone()),
        }
    }

    /// Evaluates a value that must be a string.
    pub(crate) fn text(&self, value: &Value) -> Result<String, String> {
        functions::text(&self.value(value)?).map(str::to_owned)
    }

    /// Evaluates the `count` of a loop.
    pub(crate) fn count(&self, copy: &Value) -> Result<u64, String> {
        let count = self.value(&copy["count"])?;
        let number = count.as_u64();
        number.ok_or_else(|| format!("{count} is not the count of a loop"))
    }

    fn repeat(&self, copy: &Value) -> Result<Value, String> {
        let name = self.text(&copy["name"])?;
        let element = |index: u64| {
            let mut inner = self.clone();
            inner.loops.push((name.clone(), index));
            inner.value(&copy["input"])
        };
        (0..self.count(copy)?).map(element).collect()
    }

    fn string(&self, text: &str) -> Result<Value, String> {
        let inside = text.strip_prefix('[').and_then(|s| s.strip_suffix(']'));
        match inside {
            None => Ok(json!(text)),
            Some(escaped) if escaped.starts_with('[') => Ok(json!(text[1..])),
            Some(source) => self.evaluate(&expression::parse(source)?),
        }
    }

    fn evaluate(&self, expression: &Expression) -> Result<Value, String> {
        match expression {
            Expression::Literal(value) => Ok(value.clone()),
            Expression::Member(owner, name) => {
                let (owner, name) = (self.evaluate(owner)?, self.evaluate(name)?);
                let found = match &name {
                    Value::String(name) => owner.get(name),
                    index => owner.get(functions::size(index)?),
                };
                // The owner may be a secret, so the message leaves it out.
                let found = found.cloned();
                found.ok_or_else(|| format!("the property or index {name} does not exist"))
            }
            // Only the chosen branch is evaluated.
            Expression::Call(name, arguments) if name == "if" => match arguments.as_slice() {
                [condition, yes, no] => {
                    let holds = functions::flag(&self.evaluate(condition)?)?;
                    self.evaluate(if holds { yes } else { no })
                }
                _ => Err("if() takes three arguments".to_owned()),
            },
            Expression::Call(name, arguments) => {
                let arguments = arguments.iter().map(|one| self.evaluate(one));
                self.call(name, &arguments.collect::<Result<Vec<Value>, String>>()?)
            }
        }
    }

    /// The functions that depend on the deployment.
    fn call(&self, function: &str, arguments: &[Value]) -> Result<Value, String> {
        let group = self.group;
        let subscription = format!("/subscriptions/{}", group.subscription);
        let id_in = |scope: &str, kind: &str, names: &[Value]| {
            let names = functions::texts(names)?.join("/");
            resource_id(scope, kind, &names).map(Value::String)
        };
        match (function, arguments) {
            ("parameters", [Value::String(name)]) => {
                let found = self.parameters.get(name).cloned();
                found.ok_or_else(|| format!("the parameter {name} does not exist"))
            }
            ("variables", [Value::String(name)]) => self.variable(name),
            ("copyIndex", []) => match self.resource_index {
                Some(index) => Ok(json!(index)),
                None => Err("copyIndex() is outside a resource loop".to_owned()),
            },
            ("copyIndex", [Value::String(name)]) => {
                match self.loops.iter().find(|(known, _)| known == name) {
                    Some((_, index)) => Ok(json!(index)),
                    None => Err(format!("copyIndex() is outside the loop {name}")),
                }
            }
            ("resourceGroup", []) => {
                Ok(json!({"id": group.id(), "name": group.name, "location": group.location}))
            }
            ("subscription", []) => {
                Ok(json!({"id": subscription, "subscriptionId": group.subscription}))
            }
            ("environment", []) => Ok(json!({"suffixes": {"storage": "storage.invalid"}})),
            ("resourceId", [Value::String(kind), names @ ..]) => id_in(&group.id(), kind, names),
            ("subscriptionResourceId", [Value::String(kind), names @ ..]) => {
                id_in(&subscription, kind, names)
            }
            ("reference", [Value::String(id), Value::String(_version)]) => {
                let lookup = self.resources.ok_or("reference() is not allowed here")?;
                match lookup(id) {
                    Some(body) => Ok(body["properties"].clone()),
                    None => Err(format!("{id} does not exist; is it in dependsOn?")),
                }
            }
            _ => functions::call(function, arguments),
        }
    }

    fn variable(&self, name: &str) -> Result<Value, String> {
        let outer = TemplateScope::new(self.template, self.parameters, self.group);
        let variables = &self.template["variables"];
        let mut loops = crate::wire::json::list(variables, "copy").iter();
        match (variables.get(name), loops.find(|one| one["name"] == name)) {
            (Some(value), None) => outer.value(value),
            (None, Some(copy)) => outer.repeat(copy),
            _ => Err(format!("the variable {name} is not declared exactly once")),
        }
    }
}

/// Rejects an object with a key that the simulator does not implement.
pub(crate) fn only_keys(object: &Value, known: &[&str]) -> Result<(), String> {
    let mut keys = object.as_object().ok_or("an object is expected")?.keys();
    match keys.find(|key| !known.contains(&key.as_str())) {
        Some(key) => Err(format!("the key {key} is not simulated")),
        None => Ok(()),
    }
}

/// Checks the given parameter values against a template, and adds its defaults.
pub(crate) fn bind(
    template: &Value,
    given: &Value,
    group: &DeploymentGroup,
) -> Result<Map<String, Value>, String> {
    let none = Map::new();
    let declared = template["parameters"].as_object().unwrap_or(&none);
    let mut names = given.as_object().unwrap_or(&none).keys();
    if let Some(name) = names.find(|name| !declared.contains_key(*name)) {
        return Err(format!("the template has no parameter {name}"));
    }
    let mut values = Map::new();
    for (name, declaration) in declared {
        let value = match (given[name].get("value"), declaration.get("defaultValue")) {
            (Some(value), _) => value.clone(),
            (None, Some(default)) => TemplateScope::new(template, &values, group).value(default)?,
            (None, None) => return Err(format!("the parameter {name} has no value")),
        };
        parameters::check(declaration, &value).map_err(|why| format!("parameter {name}: {why}"))?;
        values.insert(name.clone(), value);
    }
    Ok(values)
}

/// Evaluates a template's outputs.
pub(crate) fn outputs(scope: &TemplateScope<'_>) -> Result<Value, String> {
    let mut outputs = Map::new();
    for (name, output) in scope.template["outputs"].as_object().into_iter().flatten() {
        only_keys(output, &["type", "value"])?;
        let output = scope.value(output)?;
        parameters::check_type(&output["type"], &output["value"])
            .map_err(|why| format!("output {name}: {why}"))?;
        outputs.insert(name.clone(), output);
    }
    Ok(Value::Object(outputs))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn evaluate(value: &Value) -> Result<Value, String> {
        let template = json!({
            "parameters": {"who": {"type": "string", "defaultValue": "[resourceGroup().name]"}},
            "variables": {
                "copy": [{"name": "odd", "count": 2, "input": "[add(copyIndex('odd'), add(copyIndex('odd'), 1))]"}],
            },
        });
        let group = DeploymentGroup {
            subscription: "s".to_owned(),
            name: "shop".to_owned(),
            location: "westeurope".to_owned(),
        };
        let parameters = bind(&template, &Value::Null, &group)?;
        TemplateScope::new(&template, &parameters, &group).value(value)
    }

    #[test]
    fn expressions_have_the_values_that_azure_documents() {
        for (source, expected) in [
            (
                "[format('{1}, it''s {0}', parameters('who'), '{0}')]",
                json!("{0}, it's shop"),
            ),
            ("[[section]", json!("[section]")),
            ("[ -e file ] || exit", json!("[ -e file ] || exit")),
            ("[variables('odd')]", json!([1, 3])),
            ("[split('/a/b', '/')[2]]", json!("b")),
            ("[if(empty(''), 1, fail('not reached'))]", json!(1)),
            (
                "[union(createArray(1, 2), createArray(2, 3))]",
                json!([1, 2, 3]),
            ),
            (
                "[union(createObject('a', createObject('b', 1)), createObject('a', createObject('c', 2))).a]",
                json!({"b": 1, "c": 2}),
            ),
            (
                "[resourceId('A.B/nets/subnets', 'n', 'one')]",
                json!("/subscriptions/s/resourceGroups/shop/providers/A.B/nets/n/subnets/one"),
            ),
        ] {
            assert_eq!(evaluate(&json!(source)), Ok(expected), "{source}");
        }
    }

    #[test]
    fn what_is_wrong_or_not_implemented_is_an_error() {
        for (source, expected) in [
            ("[padLeft('a', 2)]", "padLeft"),
            ("[length(1, 2)]", "length"),
            ("[concat('a']", "expected"),
            ("[copyIndex()]", "outside"),
            ("[variables('even')]", "even"),
            ("[resourceGroup().tags]", "tags"),
            ("[resourceId('A.B/nets/subnets', 'n')]", "one name"),
            ("[reference('id', '2024-01-01')]", "not allowed"),
            ("[format('{0:N2}', 1)]", "placeholder"),
            ("[fail('on purpose')]", "on purpose"),
        ] {
            let why = evaluate(&json!(source)).expect_err(source);
            assert!(why.contains(expected), "{source}: {why}");
        }
    }
}
