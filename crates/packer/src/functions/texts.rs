//! String functions.

use ::regex::Regex;

use super::{CallArguments, Result, check_length};
use crate::value::{HclNumber, HclValue};

/// The widest field of `format`.
const WIDTH_MAX: usize = 4096;
/// Memory limit of a compiled regular expression.
const REGEX_BYTES_MAX: usize = 1 << 20;

fn map_text(args: &CallArguments<'_>, change: impl FnOnce(&str) -> String) -> Result {
    let changed = change(&args.text(0)?);
    check_length(changed.len())?;
    Ok(HclValue::Text(changed))
}

pub(super) fn lower(args: &CallArguments<'_>) -> Result {
    map_text(args, str::to_lowercase)
}

pub(super) fn upper(args: &CallArguments<'_>) -> Result {
    map_text(args, str::to_uppercase)
}

/// The first letter of each word in upper case.
pub(super) fn title(args: &CallArguments<'_>) -> Result {
    map_text(args, |text| {
        let mut begins = true;
        let mut title = String::with_capacity(text.len());
        for c in text.chars() {
            if begins {
                title.extend(c.to_uppercase());
            } else {
                title.push(c);
            }
            begins = !(c.is_alphanumeric() || c == '_' || c == '\'');
        }
        title
    })
}

pub(super) fn strrev(args: &CallArguments<'_>) -> Result {
    map_text(args, |text| text.chars().rev().collect())
}

pub(super) fn chomp(args: &CallArguments<'_>) -> Result {
    map_text(args, |text| text.trim_end_matches(['\n', '\r']).to_owned())
}

pub(super) fn trimspace(args: &CallArguments<'_>) -> Result {
    map_text(args, |text| text.trim().to_owned())
}

pub(super) fn trim(args: &CallArguments<'_>) -> Result {
    let cut = args.text(1)?;
    map_text(args, |text| {
        text.trim_matches(|c| cut.contains(c)).to_owned()
    })
}

pub(super) fn trimprefix(args: &CallArguments<'_>) -> Result {
    let prefix = args.text(1)?;
    map_text(args, |text| {
        text.strip_prefix(prefix.as_ref())
            .unwrap_or(text)
            .to_owned()
    })
}

pub(super) fn trimsuffix(args: &CallArguments<'_>) -> Result {
    let suffix = args.text(1)?;
    map_text(args, |text| {
        text.strip_suffix(suffix.as_ref())
            .unwrap_or(text)
            .to_owned()
    })
}

pub(super) fn startswith(args: &CallArguments<'_>) -> Result {
    Ok(HclValue::Bool(
        args.text(0)?.starts_with(args.text(1)?.as_ref()),
    ))
}

pub(super) fn endswith(args: &CallArguments<'_>) -> Result {
    Ok(HclValue::Bool(
        args.text(0)?.ends_with(args.text(1)?.as_ref()),
    ))
}

pub(super) fn strcontains(args: &CallArguments<'_>) -> Result {
    Ok(HclValue::Bool(
        args.text(0)?.contains(args.text(1)?.as_ref()),
    ))
}

/// Restricts a string to the characters allowed in an Azure resource name.
pub(super) fn clean_resource_name(args: &CallArguments<'_>) -> Result {
    map_text(args, sanitize_name)
}

/// Everything but letters, digits, `-`, `_` and `.` becomes `-`.
pub fn sanitize_name(text: &str) -> String {
    let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    text.chars()
        .map(|c| if allowed(c) { c } else { '-' })
        .collect()
}

pub(super) fn substr(args: &CallArguments<'_>) -> Result {
    let text = args.text(0)?;
    let (from, length) = (args.integer(1)?, args.integer(2)?);
    let count = i64::try_from(text.chars().count()).unwrap_or(i64::MAX);
    let from = if from < 0 {
        (count + from).max(0)
    } else {
        from
    };
    let from = usize::try_from(from).unwrap_or(0);
    let length = usize::try_from(length).unwrap_or(usize::MAX);
    Ok(HclValue::Text(
        text.chars().skip(from).take(length).collect(),
    ))
}

pub(super) fn indent(args: &CallArguments<'_>) -> Result {
    let blanks = usize::try_from(args.integer(0)?).unwrap_or(0);
    let text = args.text(1)?;
    let lines = text.matches('\n').count();
    check_length(text.len().saturating_add(blanks.saturating_mul(lines)))?;
    Ok(HclValue::Text(
        text.replace('\n', &format!("\n{}", " ".repeat(blanks))),
    ))
}

pub(super) fn split(args: &CallArguments<'_>) -> Result {
    let (by, text) = (args.text(0)?, args.text(1)?);
    let parts: Vec<HclValue> = match (by.as_ref(), text.as_ref()) {
        ("", text) => text
            .chars()
            .map(|c| HclValue::Text(c.to_string()))
            .collect(),
        (_, "") => vec![HclValue::from("")],
        (by, text) => text.split(by).map(HclValue::from).collect(),
    };
    Ok(HclValue::List(parts))
}

/// `join(", ", list, list...)`
pub(super) fn join(args: &CallArguments<'_>) -> Result {
    let by = args.text(0)?;
    let mut all = Vec::new();
    for at in 1..args.0.len() {
        all.extend(args.texts(at)?);
    }
    let length: usize = all
        .iter()
        .map(|text| text.len().saturating_add(by.len()))
        .sum();
    check_length(length)?;
    Ok(HclValue::Text(all.join(&by)))
}

/// Replaces literal text. `regex_replace` handles patterns.
pub(super) fn replace(args: &CallArguments<'_>) -> Result {
    let (text, old, new) = (args.text(0)?, args.text(1)?, args.text(2)?);
    let match_count = if old.is_empty() {
        text.len() + 1
    } else {
        text.matches(old.as_ref()).count()
    };
    check_length(
        text.len()
            .saturating_add(match_count.saturating_mul(new.len())),
    )?;
    Ok(HclValue::Text(text.replace(old.as_ref(), &new)))
}

pub(super) fn regex_replace(args: &CallArguments<'_>) -> Result {
    replace_matches(&args.text(0)?, &args.text(1)?, &args.text(2)?)
}

fn replace_matches(text: &str, pattern: &str, new: &str) -> Result {
    let regex = compile_regex(pattern)?;
    let match_count = regex.find_iter(text).count();
    // A group reference in the replacement expands to at most the whole input.
    let longest = new
        .len()
        .saturating_add(new.matches('$').count().saturating_mul(text.len()));
    check_length(
        text.len()
            .saturating_add(match_count.saturating_mul(longest)),
    )?;
    Ok(HclValue::Text(regex.replace_all(text, new).into_owned()))
}

/// Compiles a Go regular expression, whose letter and digit classes match only ASCII.
pub fn compile_regex(pattern: &str) -> Result<Regex> {
    let mut plain = String::with_capacity(pattern.len());
    let mut signs = pattern.chars();
    while let Some(c) = signs.next() {
        if c != '\\' {
            plain.push(c);
            continue;
        }
        match signs.next() {
            Some('d') => plain.push_str("[0-9]"),
            Some('D') => plain.push_str("[^0-9]"),
            Some('w') => plain.push_str("[0-9A-Za-z_]"),
            Some('W') => plain.push_str("[^0-9A-Za-z_]"),
            Some('s') => plain.push_str("[\\t\\n\\f\\r ]"),
            Some('S') => plain.push_str("[^\\t\\n\\f\\r ]"),
            Some('b') => plain.push_str("(?-u:\\b)"),
            Some('B') => plain.push_str("(?-u:\\B)"),
            Some('z') => plain.push_str("\\z"),
            Some(other) => plain.extend(['\\', other]),
            None => plain.push('\\'),
        }
    }
    let built = ::regex::RegexBuilder::new(&plain)
        .size_limit(REGEX_BYTES_MAX)
        .build();
    built.map_err(|err| {
        let text = err.to_string();
        let why = text.lines().last().unwrap_or_default();
        format!(
            "{pattern:?} is not a valid regular expression: {}",
            why.trim_start_matches("error: ")
        )
    })
}

/// Named groups as an object, numbered ones as a list, else the whole match.
fn capture_groups(regex: &Regex, captures: &::regex::Captures<'_>) -> HclValue {
    let text = |group: Option<::regex::Match<'_>>| {
        group.map_or(HclValue::Null, |group| group.as_str().into())
    };
    let names: Vec<&str> = regex.capture_names().flatten().collect();
    if !names.is_empty() {
        let groups = names
            .into_iter()
            .map(|name| (name.to_owned(), text(captures.name(name))));
        return HclValue::Object(groups.collect());
    }
    if captures.len() > 1 {
        return HclValue::List(
            (1..captures.len())
                .map(|at| text(captures.get(at)))
                .collect(),
        );
    }
    text(captures.get(0))
}

pub(super) fn regex(args: &CallArguments<'_>) -> Result {
    let (pattern, text) = (args.text(0)?, args.text(1)?);
    let regex = compile_regex(&pattern)?;
    let value = regex
        .captures(&text)
        .map(|captures| capture_groups(&regex, &captures));
    value.ok_or_else(|| {
        format!(
            "nothing in {:?} matches {pattern:?}",
            truncate_for_message(&text)
        )
    })
}

pub(super) fn regexall(args: &CallArguments<'_>) -> Result {
    let (pattern, text) = (args.text(0)?, args.text(1)?);
    let regex = compile_regex(&pattern)?;
    let all = regex
        .captures_iter(&text)
        .map(|captures| capture_groups(&regex, &captures));
    Ok(HclValue::List(all.collect()))
}

fn truncate_for_message(text: &str) -> String {
    text.chars().take(60).collect()
}

pub(super) fn format(args: &CallArguments<'_>) -> Result {
    apply_format(&args.text(0)?, &args.0[1..]).map(HclValue::Text)
}

/// `format` for each item of the lists among the arguments.
pub(super) fn formatlist(args: &CallArguments<'_>) -> Result {
    let pattern = args.text(0)?;
    let arguments = &args.0[1..];
    let lengths = arguments.iter().filter_map(|value| match value {
        HclValue::List(items) => Some(items.len()),
        _ => None,
    });
    let lengths: Vec<usize> = lengths.collect();
    let count = lengths.first().copied().unwrap_or(1);
    if lengths.iter().any(|length| *length != count) {
        return Err("the lists have different lengths".to_owned());
    }
    let each = (0..count).map(|at| {
        let row = arguments.iter().map(|value| match value {
            HclValue::List(items) => items[at].clone(),
            single => single.clone(),
        });
        apply_format(&pattern, &row.collect::<Vec<_>>()).map(HclValue::Text)
    });
    each.collect::<Result<Vec<_>>>().map(HclValue::List)
}

/// The flags, width and precision between `%` and the verb.
#[derive(Default)]
struct FormatField {
    left: bool,
    plus: bool,
    blank: bool,
    zeros: bool,
    sharp: bool,
    width: usize,
    precision: Option<usize>,
}

fn apply_format(pattern: &str, arguments: &[HclValue]) -> Result<String> {
    let mut text = String::new();
    let mut signs = pattern.chars().peekable();
    let mut next = 0;
    let mut used = 0;
    while let Some(c) = signs.next() {
        if c != '%' {
            text.push(c);
            continue;
        }
        let mut field = FormatField::default();
        while let Some(flag) = signs.next_if(|c| "-+ 0#".contains(*c)) {
            match flag {
                '-' => field.left = true,
                '+' => field.plus = true,
                ' ' => field.blank = true,
                '0' => field.zeros = true,
                _ => field.sharp = true,
            }
        }
        let digits = |signs: &mut std::iter::Peekable<std::str::Chars<'_>>| {
            let mut number = None;
            while let Some(digit) = signs.next_if(char::is_ascii_digit) {
                let digit = digit.to_digit(10).unwrap_or(0) as usize;
                number = Some(
                    number
                        .unwrap_or(0_usize)
                        .saturating_mul(10)
                        .saturating_add(digit),
                );
            }
            number
        };
        field.width = digits(&mut signs).unwrap_or(0);
        if signs.next_if_eq(&'.').is_some() {
            field.precision = Some(digits(&mut signs).unwrap_or(0));
        }
        if signs.next_if_eq(&'[').is_some() {
            let place = digits(&mut signs).unwrap_or(0);
            if place == 0 || signs.next() != Some(']') {
                return Err("`[` must be followed by an argument number".to_owned());
            }
            next = place - 1;
        }
        if field.width > WIDTH_MAX || field.precision.is_some_and(|p| p > WIDTH_MAX) {
            return Err(format!(
                "a field can be at most {WIDTH_MAX} characters wide"
            ));
        }
        let Some(verb) = signs.next() else {
            return Err("the format string ends with an incomplete `%` verb".to_owned());
        };
        if verb == '%' {
            text.push('%');
            continue;
        }
        let argument = arguments.get(next);
        let argument = argument.ok_or_else(|| format!("there is no argument for `%{verb}`"))?;
        next += 1;
        used = used.max(next);
        text.push_str(&pad_to_width(&field, &format_verb(&field, verb, argument)?));
        check_length(text.len())?;
    }
    if used < arguments.len() {
        return Err(format!(
            "{} arguments were given, but the format string uses {used}",
            arguments.len()
        ));
    }
    Ok(text)
}

fn format_verb(field: &FormatField, verb: char, value: &HclValue) -> Result<String> {
    let number = || match crate::value::HclType::Number.convert(value.clone()) {
        Ok(HclValue::Number(number)) => Ok(number),
        _ => Err(format!("`%{verb}` takes a number, found {}", value.kind())),
    };
    let signed = |text: String| match () {
        () if text.starts_with('-') => text,
        () if field.plus => format!("+{text}"),
        () if field.blank => format!(" {text}"),
        () => text,
    };
    let whole = |write: fn(i64) -> String| {
        let number = number()?;
        #[expect(
            clippy::cast_possible_truncation,
            reason = "as in Packer, the fractional part is truncated"
        )]
        let whole = number.as_integer().unwrap_or_else(|| number.float() as i64);
        let text = write(whole.saturating_abs());
        Ok(signed(if whole < 0 { format!("-{text}") } else { text }))
    };
    match verb {
        'v' if !field.sharp => Ok(match value {
            HclValue::Text(text) => text.clone(),
            HclValue::Number(number) => signed(number.to_string()),
            other => other.to_json().to_string(),
        }),
        'v' => Ok(value.to_json().to_string()),
        's' => {
            let text = value.to_text();
            let text =
                text.ok_or_else(|| format!("`%s` takes a string, found {}", value.kind()))?;
            Ok(match field.precision {
                Some(most) => text.chars().take(most).collect(),
                None => text,
            })
        }
        'q' => match value.to_text() {
            Some(text) => Ok(serde_json::json!(text).to_string()),
            None => Err(format!("`%q` takes a string, found {}", value.kind())),
        },
        't' => match crate::value::HclType::Bool.convert(value.clone()) {
            Ok(HclValue::Bool(truth)) => Ok(truth.to_string()),
            _ => Err(format!("`%t` takes true or false, found {}", value.kind())),
        },
        'd' => whole(|whole| whole.to_string()),
        'b' => whole(|whole| format!("{whole:b}")),
        'o' => whole(|whole| format!("{whole:o}")),
        'x' => match value {
            HclValue::Text(text) => Ok(text.bytes().map(|byte| format!("{byte:02x}")).collect()),
            _ => whole(|whole| format!("{whole:x}")),
        },
        'X' => match value {
            HclValue::Text(text) => Ok(text.bytes().map(|byte| format!("{byte:02X}")).collect()),
            _ => whole(|whole| format!("{whole:X}")),
        },
        'f' | 'F' => {
            let precision = field.precision.unwrap_or(6);
            Ok(signed(format!("{:.precision$}", number()?.float())))
        }
        'e' | 'E' => {
            let text = format_scientific(number()?, field.precision.unwrap_or(6));
            Ok(signed(if verb == 'E' {
                text.to_uppercase()
            } else {
                text
            }))
        }
        'g' | 'G' => Ok(signed(number()?.to_string())),
        other => Err(format!("`%{other}` is not a supported format verb")),
    }
}

/// `1.500000e+03`
fn format_scientific(number: HclNumber, precision: usize) -> String {
    let text = format!("{:.precision$e}", number.float());
    match text.split_once('e') {
        Some((digits, power)) => match power.strip_prefix('-') {
            Some(power) => format!("{digits}e-{power:0>2}"),
            None => format!("{digits}e+{power:0>2}"),
        },
        None => text,
    }
}

fn pad_to_width(field: &FormatField, text: &str) -> String {
    let missing = field.width.saturating_sub(text.chars().count());
    if missing == 0 {
        return text.to_owned();
    }
    if field.left {
        return format!("{text}{}", " ".repeat(missing));
    }
    if field.zeros {
        let sign = text
            .chars()
            .take_while(|c| matches!(c, '+' | '-' | ' '))
            .count();
        return format!("{}{}{}", &text[..sign], "0".repeat(missing), &text[sign..]);
    }
    format!("{}{text}", " ".repeat(missing))
}
