//! Generates the code for a whole map: a struct, an enum, or a variant with named fields.

use proc_macro2::TokenStream;
use quote::quote;
use syn::{Attribute, Data, DataEnum, DeriveInput, Error, Expr, Fields, Result};

use crate::attributes::{AttributeOptions, call_hook, doc_summary};
use crate::key::{OperationCode, field_code, key_description, key_name, value_code};

pub const MAP_OPTIONS: &str =
    "what schema extend order nullable one_of hint if_text check stores wraps";
const VARIANT_OPTIONS: &str = "format name extend read print visit skip";

pub fn expand_derive(input: &DeriveInput) -> Result<TokenStream> {
    let name = &input.ident;
    let options = AttributeOptions::parse(&input.attrs, "keys", MAP_OPTIONS)?;
    let (code, methods) = match &input.data {
        Data::Struct(data) => {
            let (pattern, mut code) = generate_record_code(&quote!(Self), &data.fields, &options)?;
            let (print, visit) = (code.print, code.visit);
            code.print = quote!(let #pattern = value; #print);
            code.visit = quote!(let #pattern = value; #visit);
            (code, wrapper_conversions(&data.fields, &options))
        }
        Data::Enum(data) => generate_enum_code(data, &options)?,
        Data::Union(_) => return Err(Error::new_spanned(name, "a union cannot have keys")),
    };
    let OperationCode {
        mut read,
        mut print,
        schema,
        mut visit,
    } = code;
    if options.has("stores") {
        read = quote!(let keys = { #read }; keys?.into_stored());
        print = quote!(let value = &Self::from_stored(value); #print);
        visit = quote! {
            let mut keys = Self::from_stored(value);
            { let value = &mut keys; #visit }
            if let Some(visited) = keys.into_stored() { *value = visited; }
        };
    }
    let stored = options.value_or("stores", quote!(Self));
    let format = options.has("what").then(|| {
        let info = map_info(&input.attrs, &options);
        quote! {
            pub(crate) const FORMAT: crate::format::MapFormat<Self> =
                crate::format::MapFormat::new(&#info);
        }
    });
    Ok(quote! {
        impl #name { #format #methods }

        #[automatically_derived]
        #[allow(unused_variables, reason = "skipped fields are bound, too")]
        impl crate::format::FileKeys for #name {
            type Stored = #stored;

            fn read_keys(map: &mut crate::format::MapReader<'_>) -> Option<#stored> { #read }
            fn print_keys(value: &#stored, map: &mut crate::format::MapPrinter) { #print }
            fn describe_keys(map: &mut crate::format::MapSchema<'_>) { #schema }
            fn visit_keys(
                value: &mut #stored,
                map_path: &str,
                visitor: &mut crate::format::TextVisitor<'_>,
            ) { #visit }
        }
    })
}

/// Generates `from_stored` and `into_stored` for a type with `wraps`.
fn wrapper_conversions(fields: &Fields, options: &AttributeOptions) -> TokenStream {
    let (Some(Expr::Path(inner)), Some(stored)) = (options.value("wraps"), options.value("stores"))
    else {
        return quote!();
    };
    let names = fields.iter().flat_map(|field| &field.ident);
    let own: Vec<_> = names.filter(|name| !inner.path.is_ident(*name)).collect();
    quote! {
        fn from_stored(value: &#stored) -> Self {
            Self { #(#own: Clone::clone(&value.#own),)* #inner: value.clone() }
        }

        fn into_stored(self) -> Option<#stored> {
            Some(#stored { #(#own: self.#own,)* ..self.#inner })
        }
    }
}

fn map_info(attributes: &[Attribute], options: &AttributeOptions) -> TokenStream {
    let some =
        |value: Option<TokenStream>| value.map_or_else(|| quote!(None), |v| quote!(Some(#v)));
    let what = options.value("what");
    let description = doc_summary(attributes);
    let schema = some(options.value("schema").map(|name| quote!(#name)));
    let extend = some(options.value("extend").map(|extra| quote!(|| #extra)));
    let if_text = some(
        options
            .all("if_text")
            .next()
            .map(|parts| quote!((#(#parts),*))),
    );
    let order = options.value_or("order", "");
    let nullable = options.has("nullable");
    let hints = options.all("hint").map(|parts| quote!((#(#parts),*)));
    quote! {
        crate::format::MapInfo {
            what: #what, description: #description, schema: #schema, extend: #extend,
            if_text: #if_text, order: #order, nullable: #nullable, hints: &[#(#hints),*],
        }
    }
}

/// Returns a pattern that binds all fields, and the code that operates on them.
fn generate_record_code(
    path: &TokenStream,
    fields: &Fields,
    options: &AttributeOptions,
) -> Result<(TokenStream, OperationCode)> {
    let names: Vec<_> = fields.iter().flat_map(|field| &field.ident).collect();
    let mut code = OperationCode::default();
    let mut final_checks = quote!();
    if let Some(keys) = options.value("one_of") {
        code.read = quote!(map.one_of(#keys););
        final_checks = quote!(if map.lacks_choice() {
            return None;
        });
    }
    for field in fields {
        code.append(field_code(field)?);
    }
    for check in options.all("check").flatten() {
        let Expr::Call(call) = check else {
            final_checks.extend(quote!(#check(map.reader, map.node, &value);));
            continue;
        };
        let mut run = call_hook(check, &quote!(map.reader, map.node));
        for field in call
            .args
            .iter()
            .filter(|argument| matches!(argument, Expr::Path(_)))
        {
            run = quote!(if let Some(#field) = &#field { #run });
        }
        code.read.extend(quote!(#run;));
    }
    // One test for all fields compiles to much less code than a `?` for each.
    code.read.extend(quote! {
        match (#(#names,)*) {
            (#(Some(#names),)*) => {
                let value = #path { #(#names),* };
                #final_checks
                Some(value)
            }
            _ => None,
        }
    });
    Ok((quote!(#path { #(#names),* }), code))
}

/// Returns the code for an enum, and its inherent items.
///
/// The list of keys and their readers come from the same variants, so they cannot disagree.
fn generate_enum_code(
    data: &DataEnum,
    options: &AttributeOptions,
) -> Result<(OperationCode, TokenStream)> {
    let mut arms = OperationCode::default();
    let (mut keys, mut key_arms) = (Vec::new(), quote!());
    let order = options.value_or("order", "").to_string();
    let mut variants: Vec<_> = data.variants.iter().collect();
    variants.sort_by_key(|variant| {
        let name = variant.ident.to_string();
        let mut order_words = order.split([' ', '"']);
        order_words
            .position(|key| key.eq_ignore_ascii_case(&name))
            .unwrap_or(usize::MAX)
    });
    for variant in variants {
        let name = &variant.ident;
        let options = AttributeOptions::parse(&variant.attrs, "key", VARIANT_OPTIONS)?;
        let key = key_name(name, &options);
        key_arms.extend(quote!(Self::#name { .. } => #key,));
        if options.has("skip") {
            arms.print
                .extend(quote!(Self::#name { .. } => crate::format::JsonValue::Null,));
            arms.visit.extend(quote!(Self::#name { .. } => {}));
            continue;
        }
        let text = key_description(name, &variant.attrs)?;
        let (
            pattern,
            OperationCode {
                read,
                print,
                schema,
                visit,
            },
        ) = match &variant.fields {
            Fields::Unnamed(fields) if fields.unnamed.len() == 1 => {
                let mut code = value_code(&fields.unnamed[0].ty, &options);
                code.read.extend(quote!(.map(Self::#name)));
                (quote!(Self::#name(value)), code)
            }
            _ => nested_map(variant)?,
        };
        arms.append(OperationCode {
            read: quote!(#key => #read,),
            print: quote!(#pattern => #print,),
            schema: quote!({ let value = #schema; map.key(#key, #text, false, value); }),
            visit: quote!(#pattern => #visit,),
        });
        keys.push(key);
    }
    let OperationCode {
        read,
        print,
        schema,
        visit,
    } = arms;
    let code = OperationCode {
        read: quote! {
            let key = map.one_of(Self::KEYS)?;
            let value = map.enter(key)?;
            let value = match key { #read _ => unreachable!("every key has a variant") };
            map.reader.leave();
            value
        },
        print: quote!(map.key(value.key(), match value { #print });),
        schema,
        visit: quote! {
            let key_path = &crate::format::child_path(map_path, value.key());
            match value { #visit }
        },
    };
    let methods = quote! {
        const KEYS: &'static [&'static str] = &[#(#keys),*];

        /// Returns the key that selects this variant in a file.
        pub const fn key(&self) -> &'static str {
            match self { #key_arms }
        }
    };
    Ok((code, methods))
}

/// Generates the code for a variant whose own fields are keys.
fn nested_map(variant: &syn::Variant) -> Result<(TokenStream, OperationCode)> {
    let name = &variant.ident;
    let options = AttributeOptions::parse(&variant.attrs, "keys", MAP_OPTIONS)?;
    if !options.has("what") {
        return Err(Error::new_spanned(
            name,
            "this variant needs `#[keys(what = ...)]`",
        ));
    }
    let info = map_info(&variant.attrs, &options);
    let (pattern, code) = generate_record_code(&quote!(Self::#name), &variant.fields, &options)?;
    let OperationCode {
        read,
        print,
        schema,
        visit,
    } = code;
    let code = OperationCode {
        read: quote!((#info).read(map.reader, value, |map| { #read })),
        print: quote!((#info).print(&|map| { #print })),
        schema: quote!((#info).schema(map.definitions, |map| { #schema })),
        visit: quote!({ let map_path = key_path; #visit }),
    };
    Ok((pattern, code))
}
