//! Reads `bake.mirrors`, whose entries are tables or plain URLs.

use std::fmt;

use serde::Deserialize;
use serde::de::value::{MapAccessDeserializer, MapDeserializer};
use serde::de::{Deserializer, Error, MapAccess, Visitor};

use super::MirrorConfig;

pub(super) fn deserialize_mirrors<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<MirrorConfig>, D::Error> {
    let entries = Vec::<MirrorEntry>::deserialize(deserializer)?;
    Ok(entries.into_iter().map(|entry| entry.0).collect())
}

/// An untagged enum would hide which key of a table is wrong.
struct MirrorEntry(MirrorConfig);

impl<'de> Deserialize<'de> for MirrorEntry {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(MirrorVisitor).map(Self)
    }
}

struct MirrorVisitor;

impl<'de> Visitor<'de> for MirrorVisitor {
    type Value = MirrorConfig;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a URL, or a table with `url`")
    }

    fn visit_str<E: Error>(self, url: &str) -> Result<MirrorConfig, E> {
        if !url.starts_with("http://") && !url.starts_with("https://") {
            return Err(E::custom(
                "a mirror's URL must start with http:// or https://",
            ));
        }
        MirrorConfig::deserialize(MapDeserializer::new(std::iter::once(("url", url))))
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<MirrorConfig, A::Error> {
        MirrorConfig::deserialize(MapAccessDeserializer::new(map))
    }
}
