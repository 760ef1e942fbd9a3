//! Compiles the .proto files, and compares the result with `generated/`. After a change of a .proto
//! file, this command writes the new code: `GENERATE=1 cargo test -p mainstay-proto --test
//! generated`.
//!
//! The code is part of the repository, because the compiler and its 60 packages would take a minute
//! of every first build of the server. Only this test needs them. protox is written in Rust, so
//! nobody installs protoc.
//!
//! `src/server/src/lib.rs` includes the code, which has one file for each package.

use std::collections::BTreeMap;
use std::error::Error;
use std::fs;
use std::path::{Path, PathBuf};

/// Returns the directory with the .proto files.
fn source() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).to_owned()
}

/// Writes the output to a directory, which it creates.
fn generate(output: &Path) -> Result<(), Box<dyn Error>> {
    let source = source();
    let mut files = Vec::new();
    for directory in ["etcd", "grpc", "internal", "opentelemetry"] {
        collect(&source.join(directory), &mut files)?;
    }
    files.sort();

    let mut compiler = protox::Compiler::new([&source])?;
    compiler.include_imports(true).open_files(&files)?;
    fs::create_dir_all(output)?;
    // The JSON gateway reads the services and the names of the fields from this file. It needs no
    // comments.
    fs::write(output.join("descriptors.bin"), compiler.encode_file_descriptor_set())?;

    let mut descriptors = compiler.include_source_info(true).file_descriptor_set();
    for message in descriptors.file.iter_mut().flat_map(|file| &mut file.message_type) {
        for field in &mut message.field {
            // The conversion to snake_case would turn these names into `peer_ur_ls`. Protobuf does
            // not transmit names, so Rust gets a readable one. The .proto files keep etcd's names,
            // because JSON shows them.
            let readable = match field.name() {
                "peerURLs" => "peer_urls",
                "clientURLs" => "client_urls",
                _ => continue,
            };
            field.name = Some(readable.to_owned());
        }
    }

    // Generate the server for the watch service separately. The events in its responses are already
    // encoded, so all watchers of an event share its bytes. It uses the messages of the first run.
    let mut watch = descriptors.clone();
    watch.file.retain(|file| file.package() == "etcdserverpb");
    for file in &mut watch.file {
        file.service.retain(|service| service.name() == "Watch");
    }
    let encoded = output.join("encoded");
    fs::create_dir_all(&encoded)?;
    tonic_prost_build::configure()
        .extern_path(".etcdserverpb.WatchResponse", "crate::proto::EncodedWatchResponse")
        .extern_path(".etcdserverpb", "crate::proto::etcdserverpb")
        .codec_path("crate::proto::Codec")
        .build_client(false)
        .out_dir(encoded)
        .emit_rerun_if_changed(false)
        .compile_fds(watch)?;

    tonic_prost_build::configure()
        .bytes(".")
        // Use ordered maps, so that all members encode them in the same way.
        .btree_map(".")
        .codec_path("crate::proto::Codec")
        // The product does not use tonic's transport, because it has its own channels and
        // listeners.
        .build_transport(false)
        .emit_rerun_if_changed(false)
        .out_dir(output)
        .compile_fds(descriptors)?;
    let path = output.join("etcdserverpb.rs");
    let code = without(&fs::read_to_string(&path)?, |line| line == "pub mod watch_server {");
    fs::write(&path, with_nested_transactions(&code))?;
    for (path, code) in contents(output) {
        if path.extension().is_some_and(|extension| extension == "rs") {
            fs::write(path, without(str::from_utf8(&code)?, is_unused))?;
        }
    }
    Ok(())
}

/// Whether this line begins an item that no crate uses. The generators have no options to omit
/// them.
fn is_unused(line: &str) -> bool {
    // The only own methods of an enum convert it to and from its name.
    let is_enum = line.starts_with("impl ") && line.ends_with(" {");
    let methods = ["pub fn with_origin(", "pub fn with_interceptor<"];
    (is_enum && !["impl AlarmType {", "impl Type {"].contains(&line))
        || methods.iter().any(|method| line.starts_with(method))
        || line == "use tonic::codegen::http::Uri;"
}

/// Removes the items whose first line matches, with their doc comments. An item ends at the brace
/// that has its indentation.
fn without(code: &str, matches: impl Fn(&str) -> bool) -> String {
    let mut lines = code.lines();
    let mut kept = Vec::<&str>::new();
    while let Some(line) = lines.next() {
        let text = line.trim_start();
        if !matches(text) {
            kept.push(line);
            continue;
        }
        while kept.pop_if(|above| above.trim_start().starts_with("///")).is_some() {}
        if !text.ends_with(';') {
            let end = line.replace(text, "}");
            lines.find(|line| *line == end).expect("the item ends");
        }
    }
    kept.join("\n") + "\n"
}

/// Lets the operations of transactions use `src/nested.rs` in place of prost. As a type attribute,
/// the line would come before the macro that reads it, and the compiler warns about that.
fn with_nested_transactions(code: &str) -> String {
    ["Request", "Response"].iter().fold(code.to_owned(), |code, name| {
        let begin = format!("    pub enum {name} {{");
        let attribute = "    #[prost(prost_path = \"crate::nested\")]";
        code.replace(&begin, &format!("{attribute}\n{begin}"))
    })
}

/// Adds the directory's .proto files.
fn collect(directory: &Path, files: &mut Vec<PathBuf>) -> Result<(), Box<dyn Error>> {
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "proto") {
            files.push(path);
        }
    }
    Ok(())
}

/// Returns the content of all files under a directory.
fn contents(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    let entries = fs::read_dir(directory).expect("the directory exists");
    for path in entries.map(|entry| entry.expect("an entry").path()) {
        if path.is_dir() {
            found.extend(contents(&path));
        } else {
            found.insert(path.clone(), fs::read(&path).expect("a readable file"));
        }
    }
    found
}

#[test]
fn the_generated_code_is_current() {
    let committed = source().join("generated");
    if std::env::var_os("GENERATE").is_some() {
        fs::remove_dir_all(&committed).expect("the old code is deleted");
        generate(&committed).expect("valid .proto files");
        return;
    }
    let fresh = tempfile::tempdir().expect("a directory");
    generate(fresh.path()).expect("valid .proto files");
    let below = |directory: &Path| -> BTreeMap<_, _> {
        let name = |path: &PathBuf| path.strip_prefix(directory).expect("below").to_owned();
        contents(directory).into_iter().map(|(path, content)| (name(&path), content)).collect()
    };
    let fresh = below(fresh.path());
    let committed = below(&committed);
    let names = fresh.keys().chain(committed.keys());
    let old: Vec<_> = names.filter(|name| fresh.get(*name) != committed.get(*name)).collect();
    assert!(old.is_empty(), "the .proto files have changed, see the docs above: {old:?}");
}
