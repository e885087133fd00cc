//! The host names of instances. Azure allows fewer characters in them than in resource names.

use oast_model::pipeline::OsFamily;

use super::machine::operation_mark;

/// Azure appends six characters to a prefix. A DNS label has at most 63, a Windows name 15.
const LINUX_PREFIX_MAX: usize = 57;
const WINDOWS_PREFIX_MAX: usize = 9;
/// The characters of a hash that keep shortened prefixes apart.
const HASH: usize = 6;

/// The host name of a Linux VM. The name of an adopted set may have given it `_` or `.`.
pub(super) fn of_machine(name: &str) -> String {
    let name = name.replace(|c: char| !c.is_ascii_alphanumeric(), "-");
    name.trim_start_matches('-').to_owned()
}

/// The host name prefix of a new Uniform set: its name if that fits, or else the name's beginning
/// and a hash.
pub(super) fn prefix_of_set(set: &str, os: OsFamily) -> String {
    let most = match os {
        OsFamily::Linux => LINUX_PREFIX_MAX,
        OsFamily::Windows => WINDOWS_PREFIX_MAX,
    };
    let mut prefix = of_machine(set);
    if prefix.len() <= most {
        return prefix;
    }
    // Azure rejects a Windows prefix that consists of digits.
    if prefix.starts_with(|c: char| c.is_ascii_digit()) {
        prefix.insert(0, 'o');
    }
    prefix.truncate(most - HASH);
    prefix + &operation_mark(set)[..HASH]
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_set_has_its_own_prefix_within_the_limit() {
        let long = "a".repeat(59);
        let (first, second) = (format!("{long}--x"), format!("{long}--y"));
        let sets = [
            "store-front--a",
            "store-front--b",
            "2024--blue",
            &first,
            &second,
        ];
        for (os, most) in [(OsFamily::Linux, 57), (OsFamily::Windows, 9)] {
            let prefixes = BTreeSet::from(sets.map(|set| prefix_of_set(set, os)));
            assert_eq!(prefixes.len(), sets.len());
            for prefix in prefixes {
                assert!(prefix.len() <= most, "{prefix}");
                assert!(!prefix.bytes().all(|c| c.is_ascii_digit()), "{prefix}");
            }
        }
        assert_eq!(prefix_of_set(sets[0], OsFamily::Linux), sets[0]);
    }

    #[test]
    fn a_host_name_differs_from_its_vm_only_in_invalid_characters() {
        assert_eq!(of_machine("shop--web-0-1f"), "shop--web-0-1f");
        assert_eq!(of_machine("Shop_v1.2-0-1f"), "Shop-v1-2-0-1f");
    }
}
