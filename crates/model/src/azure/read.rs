//! The formats and checks of Azure options.

use std::collections::BTreeMap;

use super::USER_DATA_MAX;
use super::rules::{self, RuleViolation, USER_TAGS_MAX};
use crate::document::{TextSpan, YamlKey, YamlValue};
use crate::format::*;

/// A scale set records each pool and its collection rule in a tag, whose value has this limit.
const TAGGED_ID_MAX: usize = 256;

pub(super) const API_NAME: FixedText<String> = FixedText(read_azure_name);
pub(super) const ENCRYPTION_SET: FixedText<String> = FixedText(encryption_set);
pub(super) const SECURITY_GROUP: FixedText<String> =
    FixedText(|reader, node| resource_id(reader, node, "Microsoft.Network/networkSecurityGroups"));
pub(super) const BALANCER_POOL: FixedText<String> =
    FixedText(|reader, node| read_backend_pool_id(reader, node, "loadBalancers"));
pub(super) const GATEWAY_POOL: FixedText<String> =
    FixedText(|reader, node| read_backend_pool_id(reader, node, "applicationGateways"));
pub(super) const COLLECTION_RULE: FixedText<String> =
    FixedText(|reader, node| tagged_id(reader, node, "Microsoft.Insights/dataCollectionRules"));
pub(super) const WORKSPACE: FixedText<String> =
    FixedText(|reader, node| resource_id(reader, node, "Microsoft.OperationalInsights/workspaces"));
pub(super) const USER_DATA: FixedText<String> = FixedText(|reader, node| {
    let fits = |text: &str| text.len() <= USER_DATA_MAX;
    read_validated_text(reader, node, "user data of at most 48 KiB", fits)
});
pub(super) const HANDLER_VERSION: FixedText<String> = FixedText(|reader, node| {
    read_validated_text(reader, node, "a version such as 1.0", |text| {
        let numbers = text.split('.').map(|part| part.parse::<u32>().is_ok());
        numbers.eq([true, true])
    })
});
pub(super) const TAGS: TableOf<FixedText<String>> = TableOf(
    "`tags`",
    FixedText(|reader, node| reader.fixed(node, "a tag value").map(str::to_owned)),
    check_tag,
);
pub(super) const SETTINGS: TableOf<CustomFormat<JsonValue>> = TableOf(
    "`settings`",
    CustomFormat {
        read: read_json,
        print: JsonValue::clone,
        schema: |_| true.into(),
    },
    any_key,
);

/// One of the strings that Azure's API accepts for a key.
pub(super) struct ApiValues(pub &'static [&'static str]);

impl ValueFormat<String> for ApiValues {
    fn read(&self, reader: &mut DocumentReader, node: &YamlNode) -> Option<String> {
        let index = reader.choice(node, "a valid value for this key", self.0)?;
        Some(self.0[index].to_owned())
    }

    fn print(&self, value: &String) -> JsonValue {
        value.as_str().into()
    }

    fn schema(&self, _: &mut SchemaDefinitions) -> JsonValue {
        keyword_schema(self.0)
    }
}

/// Reports violated rules at one place.
pub(crate) fn report_violations(
    reader: &mut DocumentReader,
    place: TextSpan,
    violations: Vec<RuleViolation>,
) {
    for (problem, fix) in violations {
        reader.error_hint(DiagnosticCode::Contradiction, place, problem, fix);
    }
}

pub(super) fn read_secure_boot(
    reader: &mut DocumentReader,
    node: &YamlNode,
    security_type: Option<&Option<String>>,
) -> Option<bool> {
    if security_type?.as_deref() != Some("TrustedLaunch") {
        let message = "`secureBootEnabled` requires `securityType: TrustedLaunch`";
        reader.error(DiagnosticCode::Contradiction, node.place, message);
    }
    reader.boolean(node)
}

fn check_tag(reader: &mut DocumentReader, key: &YamlKey, value: &YamlNode) {
    if let Some(problem) = rules::tag_problem(&key.text, value.scalar().unwrap_or_default()) {
        reader.error(DiagnosticCode::Text, key.place, problem);
    }
}

pub(super) fn read_tags(
    reader: &mut DocumentReader,
    node: &YamlNode,
) -> Option<BTreeMap<String, String>> {
    let tags = TAGS.read(reader, node)?;
    if tags.len() > USER_TAGS_MAX {
        let message = format!("at most {USER_TAGS_MAX} tags are allowed");
        reader.error(DiagnosticCode::OutOfRange, node.place, message);
    }
    if let Some(name) = rules::first_duplicate(tags.keys()) {
        let message = format!(
            "the tag `{}` is set twice: Azure ignores case",
            shorten_for_message(&name)
        );
        reader.error(DiagnosticCode::Contradiction, node.place, message);
    }
    Some(tags)
}

/// An unquoted scalar is a number or a boolean if JSON spells it the same way.
fn read_json(reader: &mut DocumentReader, node: &YamlNode) -> Option<JsonValue> {
    match &node.value {
        YamlValue::Map(_) => Some(SETTINGS.read(reader, node)?.into_iter().collect()),
        YamlValue::List(_) => reader.list(node, read_json).map(JsonValue::Array),
        _ if node.is_null() => Some(JsonValue::Null),
        YamlValue::Scalar { text, plain: true } => {
            let exact = |value: &JsonValue| value.to_string().eq(text);
            let typed = serde_json::from_str(text).ok().filter(exact);
            Some(typed.unwrap_or_else(|| text.as_str().into()))
        }
        _ => reader.fixed(node, "a setting").map(JsonValue::from),
    }
}

fn read_validated_text(
    reader: &mut DocumentReader,
    node: &YamlNode,
    what: &str,
    valid: impl Fn(&str) -> bool,
) -> Option<String> {
    let text = reader.fixed(node, what)?;
    if valid(text) {
        return Some(text.to_owned());
    }
    let message = format!("expected {what}, found `{}`", shorten_for_message(text));
    reader.error(DiagnosticCode::Text, node.place, message);
    None
}

fn is_name(text: &str) -> bool {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.()".contains(&byte);
    (1..=90).contains(&text.len()) && text.bytes().all(allowed) && text.trim_matches('.') == text
}

fn read_azure_name(reader: &mut DocumentReader, node: &YamlNode) -> Option<String> {
    let what = "a name of at most 90 letters, digits, `-`, `_` and `.`";
    read_validated_text(reader, node, what, is_name)
}

fn resource_id(reader: &mut DocumentReader, node: &YamlNode, kind: &str) -> Option<String> {
    let form = format!("/subscriptions/*/resourceGroups/*/providers/{kind}/*");
    read_validated_text(reader, node, &format!("an ID of the form {form}"), |id| {
        let fits = |(form, part): (&str, &str)| match form {
            "*" => is_name(part),
            _ => form.eq_ignore_ascii_case(part),
        };
        id.split('/').count() == form.split('/').count()
            && form.split('/').zip(id.split('/')).all(fits)
    })
}

fn encryption_set(reader: &mut DocumentReader, node: &YamlNode) -> Option<String> {
    resource_id(reader, node, "Microsoft.Compute/diskEncryptionSets")
}

fn read_backend_pool_id(
    reader: &mut DocumentReader,
    node: &YamlNode,
    owner: &str,
) -> Option<String> {
    let kind = format!("Microsoft.Network/{owner}/*/backendAddressPools");
    tagged_id(reader, node, &kind)
}

fn tagged_id(reader: &mut DocumentReader, node: &YamlNode, kind: &str) -> Option<String> {
    read_validated_text(reader, node, "an ID of at most 256 characters", |id| {
        id.len() <= TAGGED_ID_MAX
    })?;
    resource_id(reader, node, kind)
}
