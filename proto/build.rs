//! Compiles every `.proto` file of the farm without protoc.

#![allow(
    clippy::disallowed_macros,
    clippy::disallowed_methods,
    reason = "a build script speaks to cargo through its output and environment"
)]

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use prost::Message;

/// How tonic's servers and clients make a unary call, each with its replacement.
const UNARY_CALLS: [(&str, &str); 2] = [
    (
        "grpc.unary(method, req)",
        "crate::unary::serve(&mut grpc, method, req, max_decoding_message_size, max_encoding_message_size)",
    ),
    (
        "self.inner.unary(req, path, codec)",
        "crate::unary::call(&mut self.inner, req, path, codec)",
    ),
];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let root = Path::new("proto");
    let mut files = Vec::new();
    collect_proto_files(root, &mut files)?;
    files.sort();
    println!("cargo:rerun-if-changed=proto");
    let descriptors = protox::compile(&files, [root])?;
    let out = PathBuf::from(std::env::var_os("OUT_DIR").ok_or("OUT_DIR is not set")?);
    std::fs::write(out.join("oast.binpb"), descriptors.encode_to_vec())?;
    tonic_prost_build::configure()
        .bytes(".")
        .codec_path("crate::codec::Codec")
        .compile_fds(descriptors.clone())?;
    let (mut packages, mut messages) = (BTreeSet::new(), BTreeSet::new());
    for file in &descriptors.file {
        for method in file.service.iter().flat_map(|service| &service.method) {
            packages.insert(file.package());
            messages.extend([method.input_type(), method.output_type()].map(rust_path));
        }
    }
    let messages = Vec::from_iter(messages).join(", ");
    std::fs::write(
        out.join("messages.rs"),
        format!("wire_messages!({messages});"),
    )?;
    for package in packages {
        let file = out.join(format!("{package}.rs"));
        let code = share_unary_calls(std::fs::read_to_string(&file)?);
        let code = code.and_then(|code| use_native_futures(&code));
        std::fs::write(
            file,
            code.ok_or("this tonic generates other code; adapt build.rs")?,
        )?;
    }
    Ok(())
}

/// The generated type of a message such as `.oast.v1.Run`.
fn rust_path(message: &str) -> String {
    message.replacen(".oast", "crate", 1).replace('.', "::")
}

/// Makes the generated unary calls go through `src/unary.rs`.
fn share_unary_calls(code: String) -> Option<String> {
    UNARY_CALLS
        .iter()
        .try_fold(code, |code, (generated, shared)| {
            code.contains(generated)
                .then(|| code.replace(generated, shared))
        })
}

/// Lets services implement the generated traits with plain `async fn`.
///
/// `async_trait` gives each method lifetime bounds of its own, which defeat the compiler's cache: it
/// would prove again for every method that the whole ledger is `Send` and `Sync`.
fn use_native_futures(code: &str) -> Option<String> {
    let code = code.replace("#[async_trait]", "");
    // The methods of clients are `pub`.
    let mut parts = code.split("  async fn ");
    let mut native = parts.next()?.to_owned();
    for part in parts {
        let (head, rest) = part.split_once(" -> ")?;
        let (output, rest) = rest.split_once(';')?;
        native.extend([
            "  fn ",
            head,
            " -> impl Future<Output = ",
            output,
            "> + Send;",
            rest,
        ]);
    }
    Some(native)
}

fn collect_proto_files(folder: &Path, files: &mut Vec<PathBuf>) -> std::io::Result<()> {
    for entry in std::fs::read_dir(folder)? {
        let path = entry?.path();
        if path.is_dir() {
            collect_proto_files(&path, files)?;
        } else if path
            .extension()
            .is_some_and(|extension| extension == "proto")
        {
            files.push(path);
        }
    }
    Ok(())
}
