//! `spec.domains`: the names at which a fleet is served over HTTPS.

use super::ProviderKind;
use crate::format::*;

/// The maximum number of a fleet's domains.
const DOMAINS_MAX: usize = 32;
/// The limits of DNS (RFC 1035, 2.3.4).
const NAME_BYTES_MAX: usize = 253;
const LABEL_BYTES_MAX: usize = 63;

/// A domain in its usual spelling: lower case, without a final dot.
///
/// # Errors
/// What to write instead.
pub fn parse_domain(text: &str) -> Result<String, &'static str> {
    let name = text.strip_suffix('.').unwrap_or(text).to_ascii_lowercase();
    let is_label = |label: &str| {
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-';
        (1..=LABEL_BYTES_MAX).contains(&label.len())
            && label.bytes().all(is_plain)
            && !label.starts_with('-')
            && !label.ends_with('-')
    };
    let top_level = name.rsplit_once('.').map_or("", |(_, label)| label);
    if name.contains('*') {
        Err("list each name; a wildcard cannot get a certificate here")
    } else if !name.is_ascii() {
        Err("write an international name in its ASCII form, which begins with `xn--`")
    } else if name.len() > NAME_BYTES_MAX
        || !name.split('.').all(is_label)
        || !top_level.starts_with(|c: char| c.is_ascii_alphabetic())
    {
        Err("use a full name such as `shop.example.com`, without a scheme, port or path")
    } else {
        Ok(name)
    }
}

pub(super) const DOMAIN_NAMES: CustomFormat<Vec<String>> = CustomFormat {
    read: read_domains,
    print: |names| names.as_slice().into(),
    schema: |_| json!({ "type": "array", "items": of_type("string"), "maxItems": DOMAINS_MAX }),
};

fn read_domains(reader: &mut DocumentReader, node: &YamlNode) -> Option<Vec<String>> {
    let names = reader.list(node, |reader, item| {
        let text = reader.fixed(item, "a domain")?;
        let name = parse_domain(text).map_err(|hint| {
            let message = format!("`{}` is not a valid domain", shorten_for_message(text));
            reader.error_hint(DiagnosticCode::Address, item.place, message, hint);
        });
        let name = name.ok()?;
        if reader.is_repeated(&name) {
            let message = format!("the domain `{name}` is listed twice");
            reader.error(DiagnosticCode::Contradiction, item.place, message);
        }
        Some(name)
    })?;
    if names.len() > DOMAINS_MAX {
        let message = format!("a fleet can have at most {DOMAINS_MAX} domains");
        reader.error(DiagnosticCode::OutOfRange, node.place, message);
    }
    Some(names)
}

pub(super) fn check_domains(
    reader: &mut DocumentReader,
    fleet: &YamlNode,
    provider: &ProviderKind,
    domains: &[String],
) {
    if *provider == ProviderKind::Azure && !domains.is_empty() {
        let message = "a fleet on Azure does not support `domains`";
        let hint = "remove it, and put the fleet behind an Application Gateway with \
            `azure.applicationGatewayBackendAddressPools`";
        let place = fleet.place_of("domains");
        reader.error_hint(DiagnosticCode::Contradiction, place, message, hint);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_domain_has_one_spelling() {
        assert_eq!(parse_domain("Shop.Example.").unwrap(), "shop.example");
        let (mut reader, documents) = DocumentReader::open("farm.yaml", "[a.example, A.example.]");
        read_domains(&mut reader, &documents[0]);
        let problems = reader.finish();
        assert_eq!(
            problems[0].message,
            "the domain `a.example` is listed twice"
        );
    }

    #[test]
    fn anything_but_one_full_name_is_refused_with_its_fix() {
        let long = format!("{}.example", "a".repeat(64));
        for (text, fix) in [
            ("*.example.com", "list each name"),
            ("bücher.example", "`xn--`"),
            ("https://shop.example", "without a scheme"),
            ("shop.example:443", "without a scheme"),
            ("shop", "a full name"),
            ("192.0.2.1", "a full name"),
            ("a..example", "a full name"),
            ("-a.example", "a full name"),
            ("a.example {\n}", "a full name"),
            (&long, "a full name"),
        ] {
            assert!(parse_domain(text).unwrap_err().contains(fix), "{text}");
        }
    }
}
