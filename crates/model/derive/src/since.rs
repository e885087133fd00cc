//! Generates `UsesFeatures` from the `#[since(...)]` attributes of a stored type.

use proc_macro2::TokenStream;
use quote::{format_ident, quote};
use syn::{Attribute, Data, DeriveInput, Error, Fields, Ident, Result};

use crate::attributes::AttributeOptions;

/// The fields and variants that every version understands. This list is closed.
const BASELINE: &str = include_str!("baseline.txt");

pub fn expand_derive(input: &DeriveInput) -> Result<TokenStream> {
    let name = &input.ident;
    let arms = match &input.data {
        Data::Struct(data) => {
            generate_match_arm(&quote!(Self), &name.to_string(), &data.fields, None)?
        }
        Data::Enum(data) => {
            let mut arms = quote!();
            for variant in &data.variants {
                let ident = &variant.ident;
                let since = since_options(&name.to_string(), ident, &variant.attrs)?;
                let owner = format!("{name}::{ident}");
                arms.extend(generate_match_arm(
                    &quote!(Self::#ident),
                    &owner,
                    &variant.fields,
                    since,
                )?);
            }
            arms
        }
        Data::Union(_) => return Err(Error::new_spanned(name, "a union cannot have keys")),
    };
    Ok(quote! {
        #[automatically_derived]
        impl crate::feature::UsesFeatures for #name {
            fn add_features(&self, features: &mut crate::feature::FeatureSet) {
                match self { #arms }
            }
        }
    })
}

/// Generates the match arm for a struct or a variant.
fn generate_match_arm(
    path: &TokenStream,
    owner: &str,
    fields: &Fields,
    since: Option<AttributeOptions>,
) -> Result<TokenStream> {
    let own = since.as_ref().and_then(|since| since.value("format"));
    let mut body = own.map_or_else(TokenStream::new, |own| quote!(features.insert(#own);));
    let mut bindings = Vec::new();
    for (index, (field, member)) in fields.iter().zip(fields.members()).enumerate() {
        let value = format_ident!("field_{index}");
        bindings.push(quote!(#member: #value));
        body.extend(quote!(crate::feature::UsesFeatures::add_features(#value, features);));
        let Some(ident) = &field.ident else { continue };
        if let Some(since) = since_options(owner, ident, &field.attrs)? {
            let (ty, feature) = (&field.ty, since.value("format"));
            let is_unused = match since.value("unless") {
                Some(test) => quote!((#test)(#value)),
                None => quote!(*#value == <#ty as Default>::default()),
            };
            body.extend(quote!(if !(#is_unused) { features.insert(#feature); }));
        }
    }
    Ok(quote!(#path { #(#bindings),* } => { #body }))
}

/// Returns the options of `#[since(...)]`, which only the baseline may leave out.
fn since_options(
    owner: &str,
    name: &Ident,
    attributes: &[Attribute],
) -> Result<Option<AttributeOptions>> {
    let options = AttributeOptions::parse(attributes, "since", "format unless")?;
    if options.has("format") {
        return Ok(Some(options));
    }
    let line = BASELINE
        .lines()
        .find_map(|line| line.strip_prefix(owner)?.strip_prefix(": "));
    if line.is_some_and(|names| names.split(' ').any(|listed| name == listed)) {
        return Ok(None);
    }
    let message = "earlier versions do not understand this: add `#[since(Feature::...)]`, \
        with a feature from crates/model/src/feature.rs";
    Err(Error::new_spanned(name, message))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error(definition: &str) -> Option<String> {
        let input = syn::parse_str(definition).expect("valid Rust");
        expand_derive(&input).err().map(|error| error.to_string())
    }

    #[test]
    fn a_new_key_or_value_without_a_feature_does_not_compile() {
        for definition in [
            "struct Pipeline { name: String, hooks: Vec<String> }",
            "struct Hook { command: String }",
            "enum Arch { Amd64, Riscv64 }",
            "enum ImageCheck { Tcp { port: u16, host: String } }",
            "struct Pipeline { #[since(unless = Vec::is_empty)] hooks: Vec<String> }",
        ] {
            let message = error(definition).expect(definition);
            assert!(message.contains("add `#[since("), "{message}");
        }
        let declared = "struct Pipeline { name: String, #[since(Feature::X)] hooks: Vec<String> }";
        assert_eq!(error(declared), None);
    }

    #[test]
    fn the_baseline_does_not_grow() {
        let entries = BASELINE.lines().filter(|line| !line.starts_with('#'));
        let names: usize = entries.map(|line| line.matches(' ').count()).sum();
        assert_eq!(names, 368, "declare a feature instead");
    }
}
