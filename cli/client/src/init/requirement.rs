//! Version requirements as npm, Composer and Python write them.

use std::cmp::Ordering;

/// Whether a release series, such as `[3, 11]`, satisfies a requirement. Parts that the series does
/// not have are not compared, and what is not a version allows everything.
pub(super) fn allows_series(requirement: &str, series: &[u32]) -> bool {
    let alternatives = requirement.split('|').map(str::trim);
    let mut alternatives = alternatives.filter(|text| !text.is_empty()).peekable();
    alternatives.peek().is_none() || alternatives.any(|text| allows_all(text, series))
}

/// The numbers at the start of a version, up to a wildcard or a suffix such as `rc1`.
pub(super) fn version_numbers(version: &str) -> Vec<u32> {
    let version = version.trim().trim_start_matches('v');
    let end = version.find(|c: char| !c.is_ascii_digit() && c != '.');
    let parts = version[..end.unwrap_or(version.len())].split('.');
    parts.map_while(|part| part.parse().ok()).collect()
}

fn allows_all(terms: &str, series: &[u32]) -> bool {
    if let Some((low, high)) = terms.split_once(" - ") {
        return satisfies_comparison(">=", low, series) && satisfies_comparison("<=", high, series);
    }
    let mut operator = "";
    terms.split([' ', ',']).all(|term| {
        let version = term.trim_start_matches(['<', '>', '=', '!', '^', '~']);
        if version.len() < term.len() {
            operator = &term[..term.len() - version.len()];
        }
        // A space may follow the operator.
        version.is_empty() || satisfies_comparison(std::mem::take(&mut operator), version, series)
    })
}

fn satisfies_comparison(operator: &str, version: &str, series: &[u32]) -> bool {
    let required_version = version_numbers(version);
    let shared = required_version.len().min(series.len());
    if shared == 0 {
        return true;
    }
    let order = series[..shared].cmp(&required_version[..shared]);
    let is_finer = required_version.len() > series.len();
    match operator {
        ">=" => order.is_ge(),
        ">" => order.is_gt() || (order.is_eq() && is_finer),
        "<=" => order.is_le(),
        "<" => order.is_lt(),
        "!=" => order.is_ne() || is_finer,
        "~" | "~=" if required_version.len() > 2 => order.is_eq(),
        "^" | "~" | "~=" => series[0] == required_version[0] && order.is_ge(),
        _ => order == Ordering::Equal,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_three_notations_are_understood() {
        for requirement in [
            "",
            "*",
            "lts/*",
            ">= 16",
            "^16 || ^18.2",
            "v18.17.0",
            "16 - 18",
        ] {
            assert!(allows_series(requirement, &[18]), "{requirement}");
        }
        for requirement in [">=20.9.0", "22.x", ">=14 <18", ">18"] {
            assert!(!allows_series(requirement, &[18]), "{requirement}");
        }
        for requirement in [">=3.9, <4", "~=3.10", "==3.11.*", "!=3.11.1", "^2.7|^3.1"] {
            assert!(allows_series(requirement, &[3, 11]), "{requirement}");
        }
        for requirement in ["^3.12", "~=3.10.2", "3.9", ">=3.8,!=3.11.*"] {
            assert!(!allows_series(requirement, &[3, 11]), "{requirement}");
        }
    }
}
