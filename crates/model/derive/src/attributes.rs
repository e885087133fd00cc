//! Parses `#[keys(...)]`, `#[key(...)]` and doc comments.

use proc_macro2::TokenStream;
use quote::{ToTokens, quote};
use syn::punctuated::Punctuated;
use syn::{Attribute, Error, Expr, ExprLit, Ident, Lit, Result, Token};

/// The options of one item, each written as `flag`, `option = value` or `option(a, b)`.
pub struct AttributeOptions(Vec<(String, Vec<Expr>)>);

impl AttributeOptions {
    /// Parses all attributes called `attribute`. `known_keys` lists the options, separated by spaces.
    ///
    /// A leading expression that starts with a capital letter is the option `format`.
    pub fn parse(attributes: &[Attribute], attribute: &str, known_keys: &str) -> Result<Self> {
        let mut options = Vec::new();
        for found in attributes.iter().filter(|a| a.path().is_ident(attribute)) {
            for item in found.parse_args_with(Punctuated::<Expr, Token![,]>::parse_terminated)? {
                let (name, values) = match &item {
                    _ if options.is_empty()
                        && expression_text(&item).starts_with(char::is_uppercase) =>
                    {
                        ("format".to_owned(), vec![item.clone()])
                    }
                    Expr::Assign(pair) => {
                        (expression_text(&pair.left), vec![(*pair.right).clone()])
                    }
                    Expr::Call(call) => (
                        expression_text(&call.func),
                        call.args.iter().cloned().collect(),
                    ),
                    flag => (expression_text(flag), Vec::new()),
                };
                if !known_keys.split(' ').any(|option| option == name) {
                    return Err(Error::new_spanned(
                        item,
                        format!("expected one of: {known_keys}"),
                    ));
                }
                options.push((name, values));
            }
        }
        Ok(Self(options))
    }

    /// Returns the arguments of each use of an option.
    pub fn all(&self, name: &'static str) -> impl Iterator<Item = &[Expr]> {
        let uses = self.0.iter().filter(move |(option, _)| option == name);
        uses.map(|(_, values)| values.as_slice())
    }

    pub fn has(&self, name: &'static str) -> bool {
        self.all(name).next().is_some()
    }

    pub fn value(&self, name: &'static str) -> Option<&Expr> {
        self.all(name).next()?.first()
    }

    pub fn value_or(&self, name: &'static str, default: impl ToTokens) -> TokenStream {
        self.value(name)
            .map_or_else(|| quote!(#default), |value| quote!(#value))
    }
}

fn expression_text(expression: &Expr) -> String {
    expression.to_token_stream().to_string()
}

/// Calls a hook, written as `function` or `function(extra, arguments)`.
pub fn call_hook(hook: &Expr, arguments: &TokenStream) -> TokenStream {
    match hook {
        Expr::Call(syn::ExprCall { func, args, .. }) => quote!(#func(#arguments, #args)),
        function => quote!(#function(#arguments)),
    }
}

/// Returns the first paragraph of a doc comment as one line.
pub fn doc_summary(attributes: &[Attribute]) -> String {
    let comments = attributes.iter().filter(|a| a.path().is_ident("doc"));
    let lines = comments.filter_map(|a| match &a.meta.require_name_value().ok()?.value {
        Expr::Lit(ExprLit {
            lit: Lit::Str(line),
            ..
        }) => Some(line.value().trim().to_owned()),
        _ => None,
    });
    let paragraph: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    paragraph.join(" ")
}

/// Splits `max_surge` or `MaxSurge` into `max` and `surge`.
pub fn lower_words(name: &Ident) -> Vec<String> {
    let mut spaced = String::new();
    for letter in name.to_string().replace('_', " ").chars() {
        if letter.is_ascii_uppercase() {
            spaced.push(' ');
        }
        spaced.push(letter.to_ascii_lowercase());
    }
    spaced.split_whitespace().map(str::to_owned).collect()
}
