//! Formats of single values. The first field of most is what messages call the value.

use std::str::FromStr;

use super::*;
use crate::names::{ImageName, NameError};
use crate::units::{ByteSize, CountOrPercent, TimeSpan};

/// The rule of [`crate::names::check`].
pub(crate) const NAME_PATTERN: &str = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$";
/// The rule of [`crate::names::scoped::check_scoped`].
pub(crate) const SCOPED_NAME_PATTERN: &str =
    "^([a-z]([a-z0-9-]{0,61}[a-z0-9])?/)?[a-z]([a-z0-9-]{0,61}[a-z0-9])?$";
/// The words that [`crate::units::parse_bool`] accepts.
const BOOL_PATTERN: &str =
    "^([Tt]rue|TRUE|[Ff]alse|FALSE|[Yy]es|YES|[Nn]o|NO|[Oo]n|ON|[Oo]ff|OFF|[YyNn])$";
const DURATION_PATTERN: &str = "^(0|([0-9.]+ *(w|weeks?) *)?([0-9.]+ *(d|days?) *)?([0-9.]+ *(h|hrs?|hours?) *)?([0-9.]+ *(m|mins?|minutes?) *)?([0-9.]+ *(s|secs?|seconds?) *)?([0-9.]+ *(ms|msecs?|millis|milliseconds?))?)$";
const SIZE_PATTERN: &str = "^(0|[0-9]+([.][0-9]+)? *(B|bytes?|[KkMmGgTt]i[Bb]?))$";

pub(crate) const TEAM_NAME: NameFormat = NameFormat("a team name");
pub(crate) const IMAGE_NAME: ScopedNameFormat = ScopedNameFormat("an image name");
pub(crate) const INPUT_IMAGE: InputImageFormat = InputImageFormat;
pub(crate) const CHANNEL_NAME: NameFormat = NameFormat("a channel name");
pub(crate) const SECRET_NAME: NameFormat = NameFormat("a secret name");
pub(crate) const PORT: NumberIn = NumberIn("a port", 1, 65_535);
pub(crate) const HTTP_STATUS: NumberIn = NumberIn("a status", 100, 599);
pub(crate) const NO_TIME: TimeSpan = TimeSpan::from_secs(0);
pub(crate) const ONE_SECOND: TimeSpan = TimeSpan::from_secs(1);

/// A rule is the format of a text that can contain inputs.
impl ValueFormat<String> for TextRule {
    fn read(&self, reader: &mut DocumentReader, node: &YamlNode) -> Option<String> {
        reader.ruled(node, *self)
    }

    fn print(&self, text: &String) -> JsonValue {
        text.as_str().into()
    }

    fn schema(&self, definitions: &mut SchemaDefinitions) -> JsonValue {
        let description = "A string. It can contain `${{ inputs.NAME }}`.";
        let schema = json!({ "type": ["string", "number", "boolean"] });
        definitions.scalar("Text", description, schema)
    }

    fn visit(&self, text: &mut String, path: &str, visitor: &mut TextVisitor<'_>) {
        visitor(path, *self, text);
    }
}

/// A text that cannot contain inputs, with the function that reads it.
pub(crate) struct FixedText<T>(pub ReadFn<T>);

impl<T: ToString> ValueFormat<T> for FixedText<T> {
    fn read(&self, reader: &mut DocumentReader, node: &YamlNode) -> Option<T> {
        self.0(reader, node)
    }

    fn print(&self, value: &T) -> JsonValue {
        value.to_string().into()
    }

    fn schema(&self, _: &mut SchemaDefinitions) -> JsonValue {
        of_type("string")
    }
}

/// `true` or `false`.
pub(crate) struct BoolFormat;

impl ValueFormat<bool> for BoolFormat {
    fn read(&self, reader: &mut DocumentReader, node: &YamlNode) -> Option<bool> {
        reader.boolean(node)
    }

    fn print(&self, value: &bool) -> JsonValue {
        (*value).into()
    }

    fn schema(&self, _: &mut SchemaDefinitions) -> JsonValue {
        // Editors follow YAML 1.2, in which `yes` is a string.
        json!({ "type": ["boolean", "string"], "pattern": BOOL_PATTERN })
    }
}

/// One of the name types of [`crate::names`].
pub(crate) struct NameFormat(pub &'static str);

impl<T: FromStr<Err = NameError> + AsRef<str>> ValueFormat<T> for NameFormat {
    fn read(&self, reader: &mut DocumentReader, node: &YamlNode) -> Option<T> {
        reader.name(node, self.0)?.parse().ok()
    }

    fn print(&self, name: &T) -> JsonValue {
        name.as_ref().into()
    }

    fn schema(&self, definitions: &mut SchemaDefinitions) -> JsonValue {
        name_schema(definitions)
    }
}

/// The name of an image or fleet of the file's team. The value never includes the team.
pub(crate) struct ScopedNameFormat(pub &'static str);

impl<T: FromStr<Err = NameError> + AsRef<str>> ValueFormat<T> for ScopedNameFormat {
    fn read(&self, reader: &mut DocumentReader, node: &YamlNode) -> Option<T> {
        reader.scoped_name(node, self.0)?.parse().ok()
    }

    fn print(&self, name: &T) -> JsonValue {
        name.as_ref().into()
    }

    fn schema(&self, definitions: &mut SchemaDefinitions) -> JsonValue {
        let description = "A name, or `TEAM/NAME` with the file's team.";
        definitions.scalar(
            "ScopedName",
            description,
            pattern_schema(SCOPED_NAME_PATTERN),
        )
    }
}

/// The name of an image that a pipeline reads. The value includes the team only if that is another.
pub(crate) struct InputImageFormat;

impl ValueFormat<ImageName> for InputImageFormat {
    fn read(&self, reader: &mut DocumentReader, node: &YamlNode) -> Option<ImageName> {
        reader.input_name(node, IMAGE_NAME.0)?.parse().ok()
    }

    fn print(&self, name: &ImageName) -> JsonValue {
        name.as_str().into()
    }

    fn schema(&self, definitions: &mut SchemaDefinitions) -> JsonValue {
        let description =
            "One of the team's images, or `TEAM/NAME` for one that another team shares.";
        definitions.scalar(
            "InputImage",
            description,
            pattern_schema(SCOPED_NAME_PATTERN),
        )
    }
}

pub(crate) fn name_schema(definitions: &mut SchemaDefinitions) -> JsonValue {
    let description = "A name of lowercase letters, digits and hyphens that starts with a letter.";
    definitions.scalar("Name", description, pattern_schema(NAME_PATTERN))
}

/// An integer within inclusive limits, which must fit the field's type.
pub(crate) struct NumberIn(pub &'static str, pub u32, pub u32);

impl<T: Copy + TryFrom<u32> + Into<JsonValue>> ValueFormat<T> for NumberIn {
    fn read(&self, reader: &mut DocumentReader, node: &YamlNode) -> Option<T> {
        reader.number(node, self.0, self.1, self.2)?.try_into().ok()
    }

    fn print(&self, number: &T) -> JsonValue {
        (*number).into()
    }

    fn schema(&self, _: &mut SchemaDefinitions) -> JsonValue {
        integer_between(self.1, self.2)
    }
}

/// A duration within inclusive limits.
pub(crate) struct DurationIn(pub &'static str, pub TimeSpan, pub TimeSpan);

impl ValueFormat<TimeSpan> for DurationIn {
    fn read(&self, reader: &mut DocumentReader, node: &YamlNode) -> Option<TimeSpan> {
        reader.span(node, self.0, self.1, self.2)
    }

    fn print(&self, duration: &TimeSpan) -> JsonValue {
        duration.to_string().into()
    }

    fn schema(&self, definitions: &mut SchemaDefinitions) -> JsonValue {
        let description = "A duration with its unit, such as 250ms, 30s, 5m or 1h30m.";
        definitions.scalar("Length", description, pattern_schema(DURATION_PATTERN))
    }
}

/// A number of bytes, with the function that reads it and checks its limits.
pub(crate) struct SizeFormat(pub ReadFn<ByteSize>);

impl ValueFormat<ByteSize> for SizeFormat {
    fn read(&self, reader: &mut DocumentReader, node: &YamlNode) -> Option<ByteSize> {
        self.0(reader, node)
    }

    fn print(&self, size: &ByteSize) -> JsonValue {
        size.to_string().into()
    }

    fn schema(&self, definitions: &mut SchemaDefinitions) -> JsonValue {
        let description = "A size in binary units, such as 512MiB or 4GiB.";
        definitions.scalar("Size", description, pattern_schema(SIZE_PATTERN))
    }
}

/// A count or a percentage of instances.
pub(crate) enum AmountFormat {
    Any(&'static str),
    Positive(&'static str),
}

impl ValueFormat<CountOrPercent> for AmountFormat {
    fn read(&self, reader: &mut DocumentReader, node: &YamlNode) -> Option<CountOrPercent> {
        let (Self::Any(what) | Self::Positive(what)) = self;
        let amount = reader.amount(node, what)?;
        if amount.is_zero() && matches!(self, Self::Positive(_)) {
            let message = format!("{what} must be at least 1");
            reader.error(DiagnosticCode::OutOfRange, node.place, message);
            return None;
        }
        Some(amount)
    }

    fn print(&self, amount: &CountOrPercent) -> JsonValue {
        match amount {
            CountOrPercent::Count(count) => (*count).into(),
            CountOrPercent::Percent(_) => amount.to_string().into(),
        }
    }

    fn schema(&self, definitions: &mut SchemaDefinitions) -> JsonValue {
        let description = "A number of instances such as 2, or a percentage such as 25%.";
        let pattern = "^([0-9]+|([1-9][0-9]?|100) *%)$";
        let schema = json!({ "type": ["integer", "string"], "minimum": 0, "pattern": pattern });
        definitions.define("Amount", description, schema)
    }
}

/// One of a few words, and the value of each. `FileKeyword` derives it.
pub(crate) struct KeywordFormat<T: 'static>(
    pub &'static str,
    pub &'static [&'static str],
    pub &'static [T],
);

impl<T: Copy + PartialEq> ValueFormat<T> for KeywordFormat<T> {
    fn read(&self, reader: &mut DocumentReader, node: &YamlNode) -> Option<T> {
        Some(self.2[reader.choice(node, self.0, self.1)?])
    }

    fn print(&self, value: &T) -> JsonValue {
        let index = self.2.iter().position(|known| known == value);
        self.1[index.expect("every value has a word")].into()
    }

    fn schema(&self, _: &mut SchemaDefinitions) -> JsonValue {
        keyword_schema(self.1)
    }
}

pub(crate) fn keyword_schema(words: &[&str]) -> JsonValue {
    match words {
        [word] => json!({ "type": "string", "const": word }),
        _ => json!({ "type": "string", "enum": words }),
    }
}

/// A value without inputs that no other format fits.
pub(crate) struct CustomFormat<T> {
    pub read: ReadFn<T>,
    pub print: fn(&T) -> JsonValue,
    pub schema: fn(&mut SchemaDefinitions) -> JsonValue,
}

impl<T> ValueFormat<T> for CustomFormat<T> {
    fn read(&self, reader: &mut DocumentReader, node: &YamlNode) -> Option<T> {
        (self.read)(reader, node)
    }

    fn print(&self, value: &T) -> JsonValue {
        (self.print)(value)
    }

    fn schema(&self, definitions: &mut SchemaDefinitions) -> JsonValue {
        (self.schema)(definitions)
    }
}
