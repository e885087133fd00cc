//! Generates the code for one key.

use proc_macro2::TokenStream;
use quote::quote;
use syn::{Attribute, Error, Field, GenericArgument, Ident, PathArguments, Result, Type};

use crate::attributes::{AttributeOptions, call_hook, doc_summary, lower_words};

const FIELD_OPTIONS: &str = "format name alias default required required_if only_if omit short extend \
    read print schema visit skip flatten";

/// The code for each of the four operations on a value, a key or a map.
#[derive(Default)]
pub struct OperationCode {
    pub read: TokenStream,
    pub print: TokenStream,
    pub schema: TokenStream,
    pub visit: TokenStream,
}

impl OperationCode {
    pub fn append(&mut self, other: Self) {
        self.read.extend(other.read);
        self.print.extend(other.print);
        self.schema.extend(other.schema);
        self.visit.extend(other.visit);
    }
}

/// Returns the name of a key in the file: the Rust name in camel case, unless `name` is given.
pub fn key_name(name: &Ident, options: &AttributeOptions) -> TokenStream {
    let mut words = lower_words(name);
    for word in &mut words[1..] {
        word[..1].make_ascii_uppercase();
    }
    options.value_or("name", words.concat())
}

/// Returns the text that editors show for a key.
pub fn key_description(name: &Ident, attributes: &[Attribute]) -> Result<String> {
    let text = Some(doc_summary(attributes)).filter(|text| !text.is_empty());
    text.ok_or_else(|| {
        Error::new_spanned(name, "a key must have a doc comment, which editors display")
    })
}

/// Returns `T` if the type is `wrapper<T, ...>`.
fn type_argument<'t>(wrapper: &str, ty: &'t Type) -> Option<&'t Type> {
    let Type::Path(path) = ty else { return None };
    let last = path.path.segments.last()?;
    let PathArguments::AngleBracketed(generics) = &last.arguments else {
        return None;
    };
    match generics.args.first()? {
        GenericArgument::Type(inner) if last.ident == wrapper => Some(inner),
        _ => None,
    }
}

fn is_bool(ty: &Type) -> bool {
    matches!(ty, Type::Path(path) if path.path.is_ident("bool"))
}

fn implied_format(ty: &Type) -> TokenStream {
    match type_argument("Vec", ty).map(implied_format) {
        Some(item) => quote!(crate::format::ListOf(#item)),
        None if is_bool(ty) => quote!(crate::format::BoolFormat),
        None => quote!(<#ty>::FORMAT),
    }
}

/// Generates expressions that operate on the variable `value`.
pub fn value_code(ty: &Type, options: &AttributeOptions) -> OperationCode {
    if let Some(boxed) = type_argument("Box", ty) {
        let mut code = value_code(boxed, options);
        code.read.extend(quote!(.map(Box::new)));
        return code;
    }
    let format = options.value_or("format", implied_format(ty));
    let call = |name, method: TokenStream, arguments: TokenStream| match options.value(name) {
        Some(hook) => call_hook(hook, &arguments),
        None => quote!(crate::format::ValueFormat::<#ty>::#method(&#format, #arguments)),
    };
    let mut schema = quote!(crate::format::ValueFormat::<#ty>::schema(&#format, map.definitions));
    if let Some(extra) = options.value("extend") {
        schema = quote!(crate::format::with_keywords(#schema, #extra));
    }
    let mut visit = call("visit", quote!(visit), quote!(value, key_path, visitor));
    if let Some(own) = options.value("schema") {
        (schema, visit) = (quote!(#own), quote!({}));
    }
    OperationCode {
        read: call("read", quote!(read), quote!(map.reader, value)),
        print: call("print", quote!(print), quote!(value)),
        visit,
        schema,
    }
}

/// Generates statements that operate on the variable named like the field.
pub fn field_code(field: &Field) -> Result<OperationCode> {
    let Some(name) = &field.ident else {
        return Err(Error::new_spanned(field, "a key must be a named field"));
    };
    let options = AttributeOptions::parse(&field.attrs, "key", FIELD_OPTIONS)?;
    let ty = &field.ty;
    let mut code = if options.has("skip") {
        let read = match options.value("read") {
            Some(hook) => call_hook(hook, &quote!(map.reader, map.node)),
            None => quote!(Some(Default::default())),
        };
        OperationCode {
            read,
            ..OperationCode::default()
        }
    } else if options.has("flatten") {
        let group = options.value_or("flatten", ty);
        let group = quote!(<#group as crate::format::FileKeys>);
        OperationCode {
            read: quote!(#group::read_keys(map)),
            print: quote!(#group::print_keys(#name, map);),
            schema: quote!(#group::describe_keys(map);),
            visit: quote!(#group::visit_keys(#name, map_path, visitor);),
        }
    } else {
        key_code(name, ty, &key_description(name, &field.attrs)?, &options)
    };
    let read = code.read;
    code.read = quote!(let #name: Option<#ty> = #read;);
    Ok(code)
}

fn key_code(name: &Ident, ty: &Type, text: &str, options: &AttributeOptions) -> OperationCode {
    let key = key_name(name, options);
    let optional = type_argument("Option", ty);
    let is_collection =
        type_argument("Vec", ty).is_some() || type_argument("BTreeMap", ty).is_some();
    let has_default = options.has("default") || is_bool(ty);
    let required = options.has("required") || !(has_default || is_collection || optional.is_some());
    let default = options.value_or("default", quote!(<#ty>::default()));
    let OperationCode {
        mut read,
        print,
        schema,
        visit,
    } = value_code(optional.unwrap_or(ty), options);

    let mut present = quote!(Some(#name));
    if optional.is_some() {
        read.extend(quote!(.map(Some)));
        present = quote!(#name);
    }
    let absent = match options.value("required_if") {
        _ if required => quote!({ map.missing(#key); None }),
        Some(needed) => quote!(if #needed { map.missing(#key); None } else { Some(#default) }),
        None => quote!(Some(#default)),
    };
    let (enter, describe_alias) = match options.value("alias") {
        Some(alias) => (
            quote!(map.enter_either(#key, #alias)),
            quote!(map.alias(#key, #alias);),
        ),
        None => (quote!(map.enter(#key)), quote!()),
    };
    read = quote! {
        match #enter {
            Some(value) => { let value = #read; map.reader.leave(); value }
            None => #absent,
        }
    };
    if let Some(condition) = options.value("only_if") {
        read = quote!(if #condition { #read } else { Some(#default) });
    }

    let is_printed = if options.has("omit") {
        let omitted = options.value_or("omit", &default);
        quote!(&& *value != #omitted)
    } else if is_collection && !required {
        quote!(&&!value.is_empty())
    } else {
        quote!()
    };
    let describe_default = (has_default && !text.contains("Default:"))
        .then(|| quote!(let value = &#default; map.describe_default(#key, #print);));
    let key_path = match options.has("short") {
        true => quote!(map_path),
        false => quote!(&crate::format::child_path(map_path, #key)),
    };
    OperationCode {
        read,
        print: quote!(if let Some(value) = #present #is_printed { map.key(#key, #print); }),
        schema: quote!({
            let value = #schema;
            map.key(#key, #text, #required, value);
            #describe_default
            #describe_alias
        }),
        visit: quote!(if let Some(value) = #present { let key_path = #key_path; #visit; }),
    }
}
