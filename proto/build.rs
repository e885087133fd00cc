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
        share_unary_calls(&out.join(format!("{package}.rs")))?;
    }
    Ok(())
}

/// The generated type of a message such as `.oast.v1.Run`.
fn rust_path(message: &str) -> String {
    message.replacen(".oast", "crate", 1).replace('.', "::")
}

/// Makes the unary calls of a generated file go through `src/unary.rs`.
fn share_unary_calls(file: &Path) -> Result<(), Box<dyn std::error::Error>> {
    let mut code = std::fs::read_to_string(file)?;
    for (generated, shared) in UNARY_CALLS {
        if !code.contains(generated) {
            let file = file.display();
            return Err(
                format!("{file} lacks `{generated}`: adapt UNARY_CALLS to this tonic").into(),
            );
        }
        code = code.replace(generated, shared);
    }
    Ok(std::fs::write(file, code)?)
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
