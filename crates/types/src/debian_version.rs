//! Debian version numbers, ordered exactly as `dpkg --compare-versions` orders them.
//!
//! The solver and the index use it to pick the newest candidate and to check version constraints.
//! It does not validate versions: archives are signed, and dpkg also compares any input.

use std::cmp::Ordering;

/// How a dependency restricts a version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum VersionRelation {
    /// `<<`
    Less,
    /// `<=` (and the old spelling `<`)
    LessOrEqual,
    /// `=`
    Equal,
    /// `>=` (and the old spelling `>`)
    GreaterOrEqual,
    /// `>>`
    Greater,
}

impl VersionRelation {
    /// Reads an operator as control files write it.
    pub fn parse(text: &str) -> Option<Self> {
        Some(match text {
            "<<" => Self::Less,
            "<=" | "<" => Self::LessOrEqual,
            "=" => Self::Equal,
            ">=" | ">" => Self::GreaterOrEqual,
            ">>" => Self::Greater,
            _ => return None,
        })
    }

    /// Whether `version RELATION wanted` holds.
    pub fn holds(self, version: &str, required_version: &str) -> bool {
        let order = compare(version, required_version);
        match self {
            Self::Less => order.is_lt(),
            Self::LessOrEqual => order.is_le(),
            Self::Equal => order.is_eq(),
            Self::GreaterOrEqual => order.is_ge(),
            Self::Greater => order.is_gt(),
        }
    }

    /// The operator as control files write it.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Less => "<<",
            Self::LessOrEqual => "<=",
            Self::Equal => "=",
            Self::GreaterOrEqual => ">=",
            Self::Greater => ">>",
        }
    }
}

/// Compares two whole versions: epoch, then upstream version, then revision.
pub fn compare(left: &str, right: &str) -> Ordering {
    let (left_epoch, left_upstream, left_revision) = split_version(left);
    let (right_epoch, right_upstream, right_revision) = split_version(right);
    compare_digits(left_epoch.as_bytes(), right_epoch.as_bytes())
        .then_with(|| compare_part(left_upstream, right_upstream))
        .then_with(|| compare_part(left_revision, right_revision))
}

/// Splits `epoch:upstream-revision`; an absent epoch or revision is empty, which compares as 0.
fn split_version(version: &str) -> (&str, &str, &str) {
    let version = version.trim();
    let (epoch, rest) = version.split_once(':').unwrap_or(("", version));
    let (upstream, revision) = rest.rsplit_once('-').unwrap_or((rest, ""));
    (epoch, upstream, revision)
}

/// Compares one part: runs of non-digits by dpkg's letter order and runs of digits by value,
/// in turn, until something differs.
fn compare_part(left: &str, right: &str) -> Ordering {
    let (mut left, mut right) = (left.as_bytes(), right.as_bytes());
    while !left.is_empty() || !right.is_empty() {
        loop {
            let left_weight = sort_weight(left.first());
            let right_weight = sort_weight(right.first());
            if left_weight != right_weight {
                return left_weight.cmp(&right_weight);
            }
            // Equal weight 0 means that both are at a digit or at the end.
            if left_weight == 0 {
                break;
            }
            left = &left[1..];
            right = &right[1..];
        }
        let left_digits = leading_digit_count(left);
        let right_digits = leading_digit_count(right);
        let order = compare_digits(&left[..left_digits], &right[..right_digits]);
        if order.is_ne() {
            return order;
        }
        left = &left[left_digits..];
        right = &right[right_digits..];
    }
    Ordering::Equal
}

/// dpkg's order of characters: `~` before the end, the end and digits alike, then letters, then
/// everything else.
fn sort_weight(byte: Option<&u8>) -> i32 {
    match byte {
        None => 0,
        Some(byte) if byte.is_ascii_digit() => 0,
        Some(byte) if byte.is_ascii_alphabetic() => i32::from(*byte),
        Some(b'~') => -1,
        Some(byte) => i32::from(*byte) + 256,
    }
}

fn leading_digit_count(text: &[u8]) -> usize {
    text.iter().take_while(|byte| byte.is_ascii_digit()).count()
}

/// Compares two runs of digits by value, however long they are.
fn compare_digits(left: &[u8], right: &[u8]) -> Ordering {
    let left = strip_zeros(left);
    let right = strip_zeros(right);
    left.len().cmp(&right.len()).then_with(|| left.cmp(right))
}

fn strip_zeros(digits: &[u8]) -> &[u8] {
    let zeros = digits.iter().take_while(|byte| **byte == b'0').count();
    &digits[zeros..]
}

#[cfg(test)]
mod tests {
    use super::*;

    const ORDERED: &[(&str, Ordering, &str)] = &[
        ("1.0", Ordering::Equal, "1.0"),
        ("1.0", Ordering::Equal, "0:1.0"),
        ("1.0-0", Ordering::Equal, "1.0"),
        ("1.0", Ordering::Equal, "1.00"),
        ("1.0~rc1", Ordering::Less, "1.0"),
        ("1.0~~", Ordering::Less, "1.0~"),
        ("1.0~~a", Ordering::Less, "1.0~"),
        ("1.0", Ordering::Less, "1.0a"),
        ("1.0a", Ordering::Less, "1.0+"),
        ("1.0+b1", Ordering::Greater, "1.0"),
        ("1:0.1", Ordering::Greater, "99.9"),
        ("1.10", Ordering::Greater, "1.9"),
        ("1.2-3", Ordering::Less, "1.2-10"),
        ("1-2-3", Ordering::Greater, "1-1-9"),
        ("6.1.192-2", Ordering::Greater, "6.1.176-1"),
        ("252.39-1~deb12u2", Ordering::Less, "252.39-1"),
        ("2.36-9+deb12u10", Ordering::Less, "2.36-9+deb12u13"),
        ("20230311+deb12u1", Ordering::Less, "20240101"),
        (
            "99999999999999999999999",
            Ordering::Less,
            "100000000000000000000000",
        ),
    ];

    #[test]
    fn versions_are_ordered_as_the_table_says() {
        for (left, order, right) in ORDERED {
            assert_eq!(compare(left, right), *order, "{left} against {right}");
            assert_eq!(
                compare(right, left),
                order.reverse(),
                "{right} against {left}"
            );
        }
    }
}
