//! The functions of Packer's templates.
//!
//! One table lists them all. Functions that need another machine, randomness or the author's own
//! computer are in [`REFUSED`], each with an alternative.

mod collections;
mod encodings;
mod networks;
mod numbers;
mod paths;
mod texts;
pub mod times;

use std::borrow::Cow;
use std::collections::BTreeMap;

use crate::environment::{EvalEnvironment, resolve_file_path};
use crate::files::FILE_BYTES_MAX;
use crate::value::{DeferredValue, HclNumber, HclType, HclValue};

/// Maximum length of a string that a function produces.
pub const TEXT_MAX: usize = 8 << 20;
/// Maximum number of items that a function generates.
pub const ITEMS_MAX: usize = 1 << 17;

type Result<T = HclValue> = std::result::Result<T, String>;
type BuiltinFunction = fn(&CallArguments<'_>) -> Result;

/// The functions, with their minimum and maximum argument counts.
const TABLE: [(&str, usize, usize, BuiltinFunction); 100] = [
    ("abs", 1, 1, numbers::abs),
    ("abspath", 1, 1, paths::abspath),
    ("alltrue", 1, 1, collections::alltrue),
    ("anytrue", 1, 1, collections::anytrue),
    ("base64decode", 1, 1, encodings::base64decode),
    ("base64encode", 1, 1, encodings::base64encode),
    ("basename", 1, 1, paths::basename),
    ("ceil", 1, 1, numbers::ceil),
    ("chomp", 1, 1, texts::chomp),
    ("chunklist", 2, 2, collections::chunklist),
    ("cidrhost", 2, 2, networks::cidrhost),
    ("cidrnetmask", 1, 1, networks::cidrnetmask),
    ("cidrsubnet", 3, 3, networks::cidrsubnet),
    ("cidrsubnets", 1, MANY, networks::cidrsubnets),
    ("clean_resource_name", 1, 1, texts::clean_resource_name),
    ("coalesce", 1, MANY, collections::coalesce),
    ("coalescelist", 1, MANY, collections::coalescelist),
    ("compact", 1, 1, collections::compact),
    ("concat", 1, MANY, collections::concat),
    ("contains", 2, 2, collections::contains),
    ("csvdecode", 1, 1, encodings::csvdecode),
    ("dirname", 1, 1, paths::dirname),
    ("distinct", 1, 1, collections::distinct),
    ("element", 2, 2, collections::element),
    ("endswith", 2, 2, texts::endswith),
    ("file", 1, 1, paths::file),
    ("filebase64", 1, 1, paths::filebase64),
    ("fileexists", 1, 1, paths::fileexists),
    ("fileset", 2, 2, paths::fileset),
    ("flatten", 1, 1, collections::flatten),
    ("floor", 1, 1, numbers::floor),
    ("format", 1, MANY, texts::format),
    ("formatdate", 2, 2, times::formatdate),
    ("formatlist", 1, MANY, texts::formatlist),
    ("indent", 2, 2, texts::indent),
    ("index", 2, 2, collections::index),
    ("isotime", 0, 1, times::isotime),
    ("join", 1, MANY, texts::join),
    ("jsondecode", 1, 1, encodings::jsondecode),
    ("jsonencode", 1, 1, encodings::jsonencode),
    ("keys", 1, 1, collections::keys),
    ("legacy_isotime", 0, 1, times::isotime),
    ("legacy_strftime", 1, 1, times::strftime),
    ("length", 1, 1, collections::length),
    ("log", 2, 2, numbers::log),
    ("lookup", 2, 3, collections::lookup),
    ("lower", 1, 1, texts::lower),
    ("max", 1, MANY, numbers::max),
    ("md5", 1, 1, encodings::md5),
    ("merge", 0, MANY, collections::merge),
    ("min", 1, MANY, numbers::min),
    ("parseint", 2, 2, numbers::parseint),
    ("pathexpand", 1, 1, paths::pathexpand),
    ("pow", 2, 2, numbers::pow),
    ("range", 1, 3, numbers::range),
    ("regex", 2, 2, texts::regex),
    ("regex_replace", 3, 3, texts::regex_replace),
    ("regexall", 2, 2, texts::regexall),
    ("replace", 3, 3, texts::replace),
    ("reverse", 1, 1, collections::reverse),
    ("setintersection", 1, MANY, collections::setintersection),
    ("setproduct", 1, MANY, collections::setproduct),
    ("setsubtract", 2, 2, collections::setsubtract),
    ("setunion", 1, MANY, collections::setunion),
    ("sha1", 1, 1, encodings::sha1),
    ("sha256", 1, 1, encodings::sha256),
    ("sha512", 1, 1, encodings::sha512),
    ("signum", 1, 1, numbers::signum),
    ("slice", 3, 3, collections::slice),
    ("sort", 1, 1, collections::sort),
    ("split", 2, 2, texts::split),
    ("startswith", 2, 2, texts::startswith),
    ("strcontains", 2, 2, texts::strcontains),
    ("strftime", 1, 1, times::strftime),
    ("strrev", 1, 1, texts::strrev),
    ("substr", 3, 3, texts::substr),
    ("sum", 1, 1, numbers::sum),
    ("timeadd", 2, 2, times::timeadd),
    ("timestamp", 0, 0, times::timestamp),
    ("title", 1, 1, texts::title),
    ("tobool", 1, 1, |given| {
        HclType::Bool.convert(given.0[0].clone())
    }),
    ("tolist", 1, 1, |given| list_of(given, false)),
    ("tomap", 1, 1, |given| {
        given.object(0).map(|map| HclValue::Object(map.clone()))
    }),
    ("tonumber", 1, 1, |given| {
        HclType::Number.convert(given.0[0].clone())
    }),
    ("toset", 1, 1, |given| list_of(given, true)),
    ("tostring", 1, 1, |given| {
        HclType::Text.convert(given.0[0].clone())
    }),
    ("transpose", 1, 1, collections::transpose),
    ("trim", 2, 2, texts::trim),
    ("trimprefix", 2, 2, texts::trimprefix),
    ("trimspace", 1, 1, texts::trimspace),
    ("trimsuffix", 2, 2, texts::trimsuffix),
    ("upper", 1, 1, texts::upper),
    ("urlencode", 1, 1, encodings::urlencode),
    ("uuidv5", 2, 2, encodings::uuidv5),
    ("values", 1, 1, collections::values),
    ("yamldecode", 1, 1, encodings::yamldecode),
    ("yamlencode", 1, 1, encodings::yamlencode),
    ("zipmap", 2, 2, collections::zipmap),
    // Special cases: one is valid in only one place, and the evaluator implements the other itself.
    ("env", 1, 1, |given| match given.1.environment {
        None => Err(ENV.to_owned()),
        Some(all) => Ok(HclValue::Text(
            all.get(given.text(0)?.as_ref())
                .cloned()
                .unwrap_or_default(),
        )),
    }),
    ("templatefile", 2, 2, |_| {
        Err("takes a path and an object".to_owned())
    }),
];

const MANY: usize = usize::MAX;
const ENV: &str = "is allowed only in a variable's default; use `var.NAME` here";

/// Unsupported functions, each with an alternative.
const REFUSED: [(&str, &str); 15] = [
    ("aws_secretsmanager", SECRET),
    ("aws_secretsmanager_raw", SECRET),
    (
        "base64gzip",
        "is not supported; pass the plain text and compress it in a step",
    ),
    (
        "bcrypt",
        "returns a different value each time; compute the hash once and pass it as a variable",
    ),
    (
        "consul_key",
        "queries a server; pass the value as a variable",
    ),
    ("rsadecrypt", SECRET),
    (
        "textdecodebase64",
        "is not supported; use `base64decode` for UTF-8 text",
    ),
    (
        "textencodebase64",
        "is not supported; use `base64encode` for UTF-8 text",
    ),
    ("uuid", RANDOM),
    ("uuidv4", RANDOM),
    ("vault", SECRET),
    ("base64sha256", "is not a Packer function"),
    ("base64sha512", "is not a Packer function"),
    ("list", "is not a Packer function; use `[...]`"),
    ("map", "is not a Packer function; use `{...}`"),
];
const SECRET: &str =
    "reads a secret; make it a variable with `sensitive = true` and set it from a team secret";
const RANDOM: &str = "returns a different value each time; use `uuidv5` for a stable value";

/// Names of all functions, for suggestions.
pub const NAMES: [&str; 103] = {
    let mut names = ["try"; 103];
    let mut at = 0;
    while at < TABLE.len() {
        names[at] = TABLE[at].0;
        at += 1;
    }
    names[at] = "can";
    names[at + 1] = "convert";
    names
};

/// Functions that restructure lists and objects without inspecting the items.
const SHALLOW: [&str; 18] = [
    "chunklist",
    "coalesce",
    "coalescelist",
    "concat",
    "element",
    "flatten",
    "keys",
    "length",
    "lookup",
    "merge",
    "reverse",
    "slice",
    "templatefile",
    "tolist",
    "tomap",
    "values",
    "zipmap",
    "compact",
];

/// Whether a function of this name exists, supported or not.
pub fn is_known(name: &str) -> bool {
    TABLE.iter().any(|(known, ..)| *known == name)
        || REFUSED.iter().any(|(known, _)| *known == name)
}

/// A deferred argument that the function needs, if any.
pub fn deferred_argument<'a>(name: &str, values: &'a [HclValue]) -> Option<&'a DeferredValue> {
    if SHALLOW.contains(&name) {
        // The first non-empty value wins, whatever follows it.
        let values = if name == "coalesce" {
            &values[..values.len().min(1)]
        } else {
            values
        };
        return values.iter().find_map(|value| match value {
            HclValue::Later(later) => Some(later),
            _ => None,
        });
    }
    values.iter().find_map(HclValue::find_deferred)
}

/// Calls a function.
pub fn call_function(name: &str, values: &[HclValue], around: EvalEnvironment<'_>) -> Result {
    if let Some((_, why)) = REFUSED.iter().find(|(known, _)| *known == name) {
        return Err((*why).to_owned());
    }
    let Ok(at) = TABLE[..TABLE.len() - 2]
        .binary_search_by(|(known, ..)| (*known).cmp(name))
        .or_else(|_| {
            TABLE
                .iter()
                .position(|(known, ..)| *known == name)
                .ok_or(())
        })
    else {
        return Err("is not known".to_owned());
    };
    let (_, least, most, function) = TABLE[at];
    if values.len() < least || values.len() > most {
        let expected_count = match (least, most) {
            (least, MANY) => format!("at least {least}"),
            (least, most) if least == most => least.to_string(),
            (least, most) => format!("{least} to {most}"),
        };
        return Err(format!(
            "takes {expected_count} arguments, found {}",
            values.len()
        ));
    }
    function(&CallArguments(values, around))
}

/// A file of the repository as a text.
pub fn read_text(around: EvalEnvironment<'_>, raw_path: &str) -> Result<String> {
    let bytes = read_file(around, raw_path)?;
    String::from_utf8(bytes).map_err(|_| format!("`{raw_path}` is not UTF-8 text"))
}

fn read_file(around: EvalEnvironment<'_>, raw_path: &str) -> Result<Vec<u8>> {
    let resolved_path = resolve_file_path(around, raw_path)?;
    let bytes = around.files.read(&resolved_path);
    let bytes = bytes.map_err(|why| format!("`{raw_path}` cannot be read: {why}"))?;
    if bytes.len() > FILE_BYTES_MAX {
        return Err(format!(
            "`{raw_path}` is larger than {FILE_BYTES_MAX} bytes"
        ));
    }
    Ok(bytes)
}

/// The arguments of a function call.
struct CallArguments<'a>(&'a [HclValue], EvalEnvironment<'a>);

impl<'a> CallArguments<'a> {
    fn text(&self, at: usize) -> Result<Cow<'a, str>> {
        match &self.0[at] {
            HclValue::Text(text) => Ok(Cow::Borrowed(text)),
            other => other.to_text().map(Cow::Owned).ok_or_else(|| {
                format!(
                    "argument {} must be a string, found {}",
                    at + 1,
                    other.kind()
                )
            }),
        }
    }

    fn number(&self, at: usize) -> Result<HclNumber> {
        match HclType::Number.convert(self.0[at].clone()) {
            Ok(HclValue::Number(number)) => Ok(number),
            Ok(_) => Err(format!("argument {} is null", at + 1)),
            Err(why) => Err(format!("argument {}: {why}", at + 1)),
        }
    }

    fn integer(&self, at: usize) -> Result<i64> {
        let number = self.number(at)?;
        let whole = number.as_integer();
        whole.ok_or_else(|| format!("argument {} must be a whole number, found {number}", at + 1))
    }

    fn list(&self, at: usize) -> Result<&'a [HclValue]> {
        match &self.0[at] {
            HclValue::List(items) => Ok(items),
            other => Err(format!(
                "argument {} must be a list, found {}",
                at + 1,
                other.kind()
            )),
        }
    }

    fn object(&self, at: usize) -> Result<&'a BTreeMap<String, HclValue>> {
        match &self.0[at] {
            HclValue::Object(items) => Ok(items),
            other => Err(format!(
                "argument {} must be an object, found {}",
                at + 1,
                other.kind()
            )),
        }
    }

    /// The texts of a list.
    fn texts(&self, at: usize) -> Result<Vec<String>> {
        let items = self.list(at)?.iter().map(|item| {
            let text = item.to_text();
            text.ok_or_else(|| {
                format!(
                    "argument {} must be a list of strings, but contains {}",
                    at + 1,
                    item.kind()
                )
            })
        });
        items.collect()
    }
}

fn list_of(args: &CallArguments<'_>, set: bool) -> Result {
    let any = Box::new(HclType::Any);
    let kind = if set {
        HclType::Set(any)
    } else {
        HclType::List(any)
    };
    kind.convert(args.0[0].clone())
}

fn check_length(length: usize) -> Result<()> {
    if length > TEXT_MAX {
        return Err(format!("the result is larger than {TEXT_MAX} bytes"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_is_sorted_so_that_it_can_be_searched() {
        let names: Vec<&str> = TABLE.iter().map(|(name, ..)| *name).collect();
        let searched = &names[..names.len() - 2];
        assert!(searched.is_sorted(), "{names:?}");
    }
}
