//! Derive macros that turn a type of `oast-model` into a part of a YAML file format.
//!
//! From one annotated field they generate the code that reads the key, prints it, describes it in
//! the JSON Schema and substitutes inputs in it. They do not affect how serde stores the type.
//!
//! The generated code only calls into `crates/model/src/format.rs`. Start reading there: it documents the
//! attributes. The tests of `oast-model` cover the generated code.

mod attributes;
mod key;
mod map;
mod since;

use proc_macro::TokenStream;
use quote::quote;
use syn::{Data, DeriveInput, Error, Result, parse_macro_input};

use attributes::{AttributeOptions, lower_words};

/// Makes a struct a map with one key per field, or an enum a map with exactly one variant as key.
#[proc_macro_derive(FileKeys, attributes(keys, key, since))]
pub fn derive_file_keys(input: TokenStream) -> TokenStream {
    let code = with_features(&parse_macro_input!(input), map::expand_derive);
    code.unwrap_or_else(Error::into_compile_error).into()
}

/// Makes an enum without fields a choice of kebab-case words, and gives it `as_str`.
#[proc_macro_derive(FileKeyword, attributes(keys, key, since))]
pub fn derive_file_keyword(input: TokenStream) -> TokenStream {
    let code = with_features(&parse_macro_input!(input), expand_file_keyword);
    code.unwrap_or_else(Error::into_compile_error).into()
}

/// Collects the features of a stored type that has no keys of its own. The two other macros include
/// this one.
#[proc_macro_derive(UsesFeatures, attributes(since))]
pub fn derive_uses_features(input: TokenStream) -> TokenStream {
    let code = since::expand_derive(&parse_macro_input!(input));
    code.unwrap_or_else(Error::into_compile_error).into()
}

/// Adds `UsesFeatures` to the output of `derive`. Keys with `stores` leave it to the stored type.
fn with_features(
    input: &DeriveInput,
    derive: fn(&DeriveInput) -> Result<proc_macro2::TokenStream>,
) -> Result<proc_macro2::TokenStream> {
    let mut code = derive(input)?;
    if !AttributeOptions::parse(&input.attrs, "keys", map::MAP_OPTIONS)?.has("stores") {
        code.extend(since::expand_derive(input)?);
    }
    Ok(code)
}

fn expand_file_keyword(input: &DeriveInput) -> Result<proc_macro2::TokenStream> {
    let name = &input.ident;
    let Data::Enum(data) = &input.data else {
        return Err(Error::new_spanned(
            name,
            "`FileKeyword` can only be derived for enums",
        ));
    };
    let (mut variants, mut words) = (Vec::new(), Vec::new());
    for variant in &data.variants {
        let options = AttributeOptions::parse(&variant.attrs, "key", "name")?;
        words.push(options.value_or("name", lower_words(&variant.ident).join("-")));
        variants.push(&variant.ident);
    }
    let options = AttributeOptions::parse(&input.attrs, "keys", "what")?;
    let format = options.value("what").map(|what| {
        quote! {
            pub(crate) const FORMAT: crate::format::KeywordFormat<Self> =
                crate::format::KeywordFormat(#what, &[#(#words),*], &[#(Self::#variants),*]);
        }
    });
    Ok(quote! {
        impl #name {
            #format

            /// Returns the word that files use for this value.
            pub const fn as_str(self) -> &'static str {
                match self { #(Self::#variants => #words,)* }
            }
        }
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn incomplete_definitions_are_compile_errors() {
        for (definition, expected) in [
            ("struct A { port: u16 }", "a key must have a doc comment"),
            ("struct A { #[key(defualt)] port: u16 }", "expected one of"),
            ("enum A { /** Text. */ Window }", "this variant needs"),
        ] {
            let input = syn::parse_str(definition).expect("valid Rust");
            let error = crate::map::expand_derive(&input).expect_err(definition);
            assert!(error.to_string().contains(expected), "{error}");
        }
    }
}
