//! Reads MessagePack for `serde`.
//!
//! ```text
//! bytes --ValueReader::token--> ValueToken --visitor.visit_..()--> value
//! ```
//!
//! `rmp_serde` does the writing. Its reader accepts the same bytes, but the compiler instantiates
//! about two thousand lines of it for every decoded type. With the ledger's hundreds of types, that
//! is a third of this crate's code. Here one non-generic function reads a [`ValueToken`], and only
//! the dispatch to the visitor is instantiated for each type. Extension types are not supported,
//! because the farm writes none.
//!
//! Structs, names, lists and maps call only the visitor's methods for their own form. The others,
//! such as the reading of a struct from a list, are large and are then never compiled.

use std::fmt;

use rmp::Marker;
use serde::de::{
    self, DeserializeSeed, EnumAccess, Expected, MapAccess, SeqAccess, Unexpected, VariantAccess,
    Visitor,
};
use serde::forward_to_deserialize_any;

/// Deepest nesting of lists and maps. The farm's own records have about ten levels.
const DEEPEST: u16 = 1024;
/// The encoded positions in the longest tuple that serde writes.
static POSITIONS: [u8; 16] = [0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15];

/// The bytes are not a value of the expected type.
#[derive(Debug, thiserror::Error)]
pub enum ValueReadError {
    /// The bytes end inside of a value.
    #[error("the data ends in the middle of a value")]
    Cut,
    /// Lists and maps are nested too deeply.
    #[error("values are nested more than {DEEPEST} levels deep")]
    Deep,
    /// A marker that does not start a supported value.
    #[error("unexpected MessagePack marker {0:?}")]
    Marker(Marker),
    /// A list or map has more entries than the type.
    #[error("{left} of {length} entries were not expected")]
    Length {
        /// The total number of entries.
        length: u32,
        /// Entries that were not read.
        left: u32,
    },
    /// The type does not accept the value.
    #[error("{0}")]
    Type(Box<str>),
}

impl de::Error for ValueReadError {
    #[cold]
    fn custom<T: fmt::Display>(message: T) -> ValueReadError {
        ValueReadError::Type(message.to_string().into())
    }
}

/// One value, or the beginning of a list or map.
#[derive(Clone, Copy, Debug)]
enum ValueToken<'de> {
    Null,
    Bool(bool),
    Unsigned(u64),
    Signed(i64),
    Float(f64),
    Text(&'de str),
    Bytes(&'de [u8]),
    List(u32),
    Map(u32),
}

impl ValueToken<'_> {
    #[cold]
    fn mismatch(self, expected: &dyn Expected) -> ValueReadError {
        let found = match self {
            ValueToken::Null => Unexpected::Unit,
            ValueToken::Bool(value) => Unexpected::Bool(value),
            ValueToken::Unsigned(value) => Unexpected::Unsigned(value),
            ValueToken::Signed(value) => Unexpected::Signed(value),
            ValueToken::Float(value) => Unexpected::Float(value),
            ValueToken::Text(value) => Unexpected::Str(value),
            ValueToken::Bytes(value) => Unexpected::Bytes(value),
            ValueToken::List(_) => Unexpected::Seq,
            ValueToken::Map(_) => Unexpected::Map,
        };
        de::Error::invalid_type(found, expected)
    }
}

/// A cursor over the remaining bytes.
#[derive(Debug)]
pub(super) struct ValueReader<'de> {
    rest: &'de [u8],
    depth: u16,
}

impl<'de> ValueReader<'de> {
    pub(super) fn new(bytes: &'de [u8]) -> ValueReader<'de> {
        ValueReader {
            rest: bytes,
            depth: DEEPEST,
        }
    }

    fn take(&mut self, length: usize) -> Result<&'de [u8], ValueReadError> {
        let (head, rest) = self
            .rest
            .split_at_checked(length)
            .ok_or(ValueReadError::Cut)?;
        self.rest = rest;
        Ok(head)
    }

    fn number<const N: usize>(&mut self) -> Result<[u8; N], ValueReadError> {
        let (head, rest) = self.rest.split_first_chunk().ok_or(ValueReadError::Cut)?;
        self.rest = rest;
        Ok(*head)
    }

    fn peek(&self) -> Result<Marker, ValueReadError> {
        let first = self.rest.first().ok_or(ValueReadError::Cut)?;
        Ok(Marker::from_u8(*first))
    }

    fn length(&mut self, bytes: u8) -> Result<u32, ValueReadError> {
        Ok(match bytes {
            1 => u8::from_be_bytes(self.number()?).into(),
            2 => u16::from_be_bytes(self.number()?).into(),
            _ => u32::from_be_bytes(self.number()?),
        })
    }

    fn text(&mut self, length: u32) -> Result<ValueToken<'de>, ValueReadError> {
        let bytes = self.take(length as usize)?;
        // Pass invalid UTF-8 as bytes. A type that does not accept bytes reports what it expected.
        Ok(std::str::from_utf8(bytes).map_or(ValueToken::Bytes(bytes), ValueToken::Text))
    }

    fn token(&mut self) -> Result<ValueToken<'de>, ValueReadError> {
        let marker = self.peek()?;
        self.rest = &self.rest[1..];
        Ok(match marker {
            Marker::Null => ValueToken::Null,
            Marker::True => ValueToken::Bool(true),
            Marker::False => ValueToken::Bool(false),
            Marker::FixPos(value) => ValueToken::Unsigned(value.into()),
            Marker::U8 => ValueToken::Unsigned(u8::from_be_bytes(self.number()?).into()),
            Marker::U16 => ValueToken::Unsigned(u16::from_be_bytes(self.number()?).into()),
            Marker::U32 => ValueToken::Unsigned(u32::from_be_bytes(self.number()?).into()),
            Marker::U64 => ValueToken::Unsigned(u64::from_be_bytes(self.number()?)),
            Marker::FixNeg(value) => ValueToken::Signed(value.into()),
            Marker::I8 => ValueToken::Signed(i8::from_be_bytes(self.number()?).into()),
            Marker::I16 => ValueToken::Signed(i16::from_be_bytes(self.number()?).into()),
            Marker::I32 => ValueToken::Signed(i32::from_be_bytes(self.number()?).into()),
            Marker::I64 => ValueToken::Signed(i64::from_be_bytes(self.number()?)),
            Marker::F32 => ValueToken::Float(f32::from_be_bytes(self.number()?).into()),
            Marker::F64 => ValueToken::Float(f64::from_be_bytes(self.number()?)),
            Marker::FixStr(length) => self.text(length.into())?,
            Marker::Str8 | Marker::Str16 | Marker::Str32 => {
                let length = self.length(length_field_size(marker))?;
                self.text(length)?
            }
            Marker::Bin8 | Marker::Bin16 | Marker::Bin32 => {
                let length = self.length(length_field_size(marker))?;
                ValueToken::Bytes(self.take(length as usize)?)
            }
            Marker::FixArray(length) => ValueToken::List(length.into()),
            Marker::Array16 | Marker::Array32 => {
                ValueToken::List(self.length(length_field_size(marker))?)
            }
            Marker::FixMap(length) => ValueToken::Map(length.into()),
            Marker::Map16 | Marker::Map32 => {
                ValueToken::Map(self.length(length_field_size(marker))?)
            }
            marker => return Err(ValueReadError::Marker(marker)),
        })
    }

    /// Whether a variant with content follows, whose name is next.
    fn begin_variant(&mut self) -> Result<bool, ValueReadError> {
        let marker = self.peek()?;
        let is_name = !matches!(
            marker,
            Marker::FixMap(_)
                | Marker::Map16
                | Marker::Map32
                | Marker::FixArray(_)
                | Marker::Array16
                | Marker::Array32
        );
        if is_name {
            return Ok(false);
        }
        match self.token()? {
            ValueToken::Map(1) | ValueToken::List(1) => Ok(true),
            _ => Err(ValueReadError::Marker(marker)),
        }
    }

    /// Skips one value of any type.
    fn skip(&mut self) -> Result<(), ValueReadError> {
        let mut values = 1_u64;
        while values > 0 {
            values -= 1;
            match self.token()? {
                ValueToken::List(length) => values += u64::from(length),
                ValueToken::Map(length) => values += 2 * u64::from(length),
                _ => {}
            }
        }
        Ok(())
    }

    fn descend(&mut self, length: u32) -> Result<EntryReader<'_, 'de>, ValueReadError> {
        self.depth = self.depth.checked_sub(1).ok_or(ValueReadError::Deep)?;
        Ok(EntryReader {
            reader: self,
            length,
            left: length,
            is_positional: false,
        })
    }

    fn begin_list(
        &mut self,
        expected: &dyn Expected,
    ) -> Result<EntryReader<'_, 'de>, ValueReadError> {
        match self.token()? {
            ValueToken::List(length) => self.descend(length),
            token => Err(token.mismatch(expected)),
        }
    }

    /// Begins a map. A struct can also be a list of up to `fields` values, so that a stored tuple
    /// can become a struct.
    fn begin_map(
        &mut self,
        fields: Option<usize>,
        expected: &dyn Expected,
    ) -> Result<EntryReader<'_, 'de>, ValueReadError> {
        match self.token()? {
            ValueToken::Map(length) => self.descend(length),
            ValueToken::List(length)
                if fields.is_some_and(|fields| length as usize <= fields.min(POSITIONS.len())) =>
            {
                Ok(EntryReader {
                    is_positional: true,
                    ..self.descend(length)?
                })
            }
            token => Err(token.mismatch(expected)),
        }
    }

    fn visit<V: Visitor<'de>>(
        &mut self,
        token: ValueToken<'de>,
        visitor: V,
    ) -> Result<V::Value, ValueReadError> {
        let (length, is_map) = match token {
            ValueToken::Null => return visitor.visit_unit(),
            ValueToken::Bool(value) => return visitor.visit_bool(value),
            ValueToken::Unsigned(value) => return visitor.visit_u64(value),
            ValueToken::Signed(value) => return visitor.visit_i64(value),
            ValueToken::Float(value) => return visitor.visit_f64(value),
            ValueToken::Text(value) => return visitor.visit_borrowed_str(value),
            ValueToken::Bytes(value) => return visitor.visit_borrowed_bytes(value),
            ValueToken::List(length) => (length, false),
            ValueToken::Map(length) => (length, true),
        };
        let mut entries = self.descend(length)?;
        let value = match is_map {
            true => visitor.visit_map(&mut entries),
            false => visitor.visit_seq(&mut entries),
        }?;
        entries.end()?;
        Ok(value)
    }
}

/// The size in bytes of the length field that follows this marker.
fn length_field_size(marker: Marker) -> u8 {
    match marker {
        Marker::Str8 | Marker::Bin8 => 1,
        Marker::Str16 | Marker::Bin16 | Marker::Array16 | Marker::Map16 => 2,
        _ => 4,
    }
}

impl<'de> de::Deserializer<'de> for &mut ValueReader<'de> {
    type Error = ValueReadError;

    /// Matches `rmp_serde`'s writer, which encodes addresses and similar types as numbers instead
    /// of text.
    fn is_human_readable(&self) -> bool {
        false
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ValueReadError> {
        let token = self.token()?;
        self.visit(token, visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ValueReadError> {
        if self.peek()? != Marker::Null {
            return visitor.visit_some(self);
        }
        self.token()?;
        visitor.visit_none()
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, ValueReadError> {
        visitor.visit_newtype_struct(self)
    }

    /// Written as an empty list.
    fn deserialize_unit_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, ValueReadError> {
        match self.token()? {
            ValueToken::Null | ValueToken::List(0) => visitor.visit_unit(),
            token => self.visit(token, visitor),
        }
    }

    /// A variant without content is encoded as its name, and any other as a map with one entry.
    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, ValueReadError> {
        let has_content = self.begin_variant()?;
        visitor.visit_enum(VariantReader {
            reader: self,
            has_content,
        })
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(
        self,
        visitor: V,
    ) -> Result<V::Value, ValueReadError> {
        self.skip()?;
        visitor.visit_unit()
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ValueReadError> {
        let mut entries = self.begin_list(&visitor)?;
        let value = visitor.visit_seq(&mut entries)?;
        entries.end()?;
        Ok(value)
    }

    fn deserialize_tuple<V: Visitor<'de>>(
        self,
        _: usize,
        visitor: V,
    ) -> Result<V::Value, ValueReadError> {
        self.deserialize_seq(visitor)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ValueReadError> {
        self.begin_map(None, &visitor)?.visit_map(visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, ValueReadError> {
        self.begin_map(Some(fields.len()), &visitor)?
            .visit_map(visitor)
    }

    fn deserialize_identifier<V: Visitor<'de>>(
        self,
        visitor: V,
    ) -> Result<V::Value, ValueReadError> {
        match self.token()? {
            ValueToken::Text(name) => visitor.visit_str(name),
            ValueToken::Unsigned(position) => visitor.visit_u64(position),
            token => Err(token.mismatch(&"a name")),
        }
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf unit tuple_struct
    }
}

/// The entries of a list or map.
#[derive(Debug)]
struct EntryReader<'a, 'de> {
    reader: &'a mut ValueReader<'de>,
    length: u32,
    left: u32,
    /// Whether this is a list that is read as a map from positions to values.
    is_positional: bool,
}

impl<'de> EntryReader<'_, 'de> {
    fn visit_map<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value, ValueReadError> {
        let value = visitor.visit_map(&mut self)?;
        self.end()?;
        Ok(value)
    }

    /// A reader of the current entry's position.
    fn position(&self) -> ValueReader<'de> {
        ValueReader::new(&POSITIONS[(self.length - self.left - 1) as usize..])
    }

    fn next(&mut self) -> bool {
        let more = self.left > 0;
        self.left -= u32::from(more);
        more
    }

    fn end(&mut self) -> Result<(), ValueReadError> {
        self.reader.depth += 1;
        match self.left {
            0 => Ok(()),
            left => Err(ValueReadError::Length {
                length: self.length,
                left,
            }),
        }
    }
}

impl<'de> SeqAccess<'de> for &mut EntryReader<'_, 'de> {
    type Error = ValueReadError;

    fn next_element_seed<T: DeserializeSeed<'de>>(
        &mut self,
        seed: T,
    ) -> Result<Option<T::Value>, ValueReadError> {
        match self.next() {
            true => seed.deserialize(&mut *self.reader).map(Some),
            false => Ok(None),
        }
    }

    fn size_hint(&self) -> Option<usize> {
        Some(self.left as usize)
    }
}

impl<'de> MapAccess<'de> for &mut EntryReader<'_, 'de> {
    type Error = ValueReadError;

    fn next_key_seed<K: DeserializeSeed<'de>>(
        &mut self,
        seed: K,
    ) -> Result<Option<K::Value>, ValueReadError> {
        match self.next() {
            true if self.is_positional => seed.deserialize(&mut self.position()).map(Some),
            true => seed.deserialize(&mut *self.reader).map(Some),
            false => Ok(None),
        }
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(
        &mut self,
        seed: V,
    ) -> Result<V::Value, ValueReadError> {
        seed.deserialize(&mut *self.reader)
    }

    fn size_hint(&self) -> Option<usize> {
        Some(self.left as usize)
    }
}

/// One variant of an enum.
#[derive(Debug)]
struct VariantReader<'a, 'de> {
    reader: &'a mut ValueReader<'de>,
    has_content: bool,
}

impl VariantReader<'_, '_> {
    fn require_content(&self, expected: &str) -> Result<(), ValueReadError> {
        match self.has_content {
            true => Ok(()),
            false => Err(de::Error::invalid_type(Unexpected::UnitVariant, &expected)),
        }
    }
}

impl<'de> EnumAccess<'de> for VariantReader<'_, 'de> {
    type Error = ValueReadError;
    type Variant = Self;

    fn variant_seed<V: DeserializeSeed<'de>>(
        self,
        seed: V,
    ) -> Result<(V::Value, Self), ValueReadError> {
        Ok((seed.deserialize(&mut *self.reader)?, self))
    }
}

impl<'de> VariantAccess<'de> for VariantReader<'_, 'de> {
    type Error = ValueReadError;

    fn unit_variant(self) -> Result<(), ValueReadError> {
        match self.has_content {
            true => self.reader.skip(),
            false => Ok(()),
        }
    }

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(
        self,
        seed: T,
    ) -> Result<T::Value, ValueReadError> {
        self.require_content("newtype variant")?;
        seed.deserialize(self.reader)
    }

    fn tuple_variant<V: Visitor<'de>>(
        self,
        _: usize,
        visitor: V,
    ) -> Result<V::Value, ValueReadError> {
        self.require_content("tuple variant")?;
        de::Deserializer::deserialize_seq(self.reader, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, ValueReadError> {
        self.require_content("struct variant")?;
        de::Deserializer::deserialize_struct(self.reader, "", fields, visitor)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;
    use serde::{Deserialize, Serialize};

    use super::super::{decode, encode};

    /// Every shape that a record can have.
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    enum Shape {
        Nothing,
        Truth(bool),
        Number(i64),
        Large(u64),
        Fraction(f64),
        Letter(char),
        Text(String),
        Perhaps(Option<u8>),
        Pair(i8, Box<Shape>),
        List(Vec<Shape>),
        Map(BTreeMap<String, Shape>),
        Fields {
            name: Empty,
            #[serde(default, skip_serializing_if = "Option::is_none")]
            more: Option<Box<Shape>>,
        },
    }

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    struct Empty;

    /// What an older binary knows of [`Shape::Fields`].
    #[derive(Debug, PartialEq, Deserialize)]
    enum Older {
        Fields { name: Empty },
    }

    fn shape() -> impl Strategy<Value = Shape> {
        let leaf = prop_oneof![
            Just(Shape::Nothing),
            any::<bool>().prop_map(Shape::Truth),
            any::<i64>().prop_map(Shape::Number),
            any::<u64>().prop_map(Shape::Large),
            (-1e9..1e9).prop_map(Shape::Fraction),
            any::<char>().prop_map(Shape::Letter),
            ".{0,40}".prop_map(Shape::Text),
            any::<Option<u8>>().prop_map(Shape::Perhaps),
        ];
        leaf.prop_recursive(4, 40, 20, |inner| {
            prop_oneof![
                (any::<i8>(), inner.clone()).prop_map(|(n, s)| Shape::Pair(n, Box::new(s))),
                prop::collection::vec(inner.clone(), 0..20).prop_map(Shape::List),
                prop::collection::btree_map(".{0,9}", inner.clone(), 0..20).prop_map(Shape::Map),
                proptest::option::of(inner).prop_map(|more| Shape::Fields {
                    name: Empty,
                    more: more.map(Box::new),
                }),
            ]
        })
    }

    proptest! {
        #[test]
        fn what_was_written_is_read(shape in shape()) {
            let bytes = encode(&shape);
            prop_assert_eq!(&decode::<Shape>(&bytes).expect("readable"), &shape);
            prop_assert!((0..bytes.len()).all(|cut| decode::<Shape>(&bytes[..cut]).is_err()));
        }

        #[test]
        fn damaged_bytes_are_read_as_the_library_reads_them_or_not_at_all(
            shape in shape(), place in any::<prop::sample::Index>(), byte in any::<u8>()
        ) {
            let mut bytes = encode(&shape);
            let place = place.index(bytes.len());
            bytes[place] = byte;
            let theirs = rmp_serde::from_slice::<Shape>(&bytes).map(|read| format!("{read:?}"));
            if let (Ok(ours), Ok(theirs)) = (decode::<Shape>(&bytes), theirs) {
                prop_assert_eq!(format!("{ours:?}"), theirs);
            }
        }
    }

    #[test]
    fn an_unknown_field_is_passed_over() {
        let more = Shape::Map(BTreeMap::from([(
            "a".into(),
            Shape::List(vec![Shape::Number(-7)]),
        )]));
        let newer = Shape::Fields {
            name: Empty,
            more: Some(Box::new(more)),
        };
        let read: Older = decode(&encode(&newer)).expect("readable");
        assert_eq!(read, Older::Fields { name: Empty });
    }

    #[test]
    fn a_tuple_is_read_as_a_struct_of_its_fields() {
        #[derive(Debug, PartialEq, Deserialize)]
        struct Size {
            width: u8,
            height: u8,
        }
        let size: Size = decode(&encode(&(3, 4))).expect("readable");
        assert_eq!((size.width, size.height), (3, 4));
        assert!(decode::<Size>(&encode(&(3,))).is_err());
        assert!(decode::<Size>(&encode(&(3, 4, 5))).is_err());
    }

    #[test]
    fn endless_nesting_is_an_error_and_no_stack_overflow() {
        let error = decode::<Nested>(&[0x91; 100_000]).expect_err("too deep");
        assert!(format!("{error:?}").contains("Deep"), "{error:?}");
    }

    #[derive(Debug, Deserialize)]
    struct Nested(#[expect(dead_code, reason = "only read")] Vec<Nested>);
}
