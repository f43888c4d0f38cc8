//! Compiles `proto/` in pure Rust (protox), so that a fresh machine needs no protoc.

use std::path::PathBuf;

/// A link to the repository's `proto/`, which `cargo package` replaces with the files.
const PROTO_DIR: &str = "proto";
const PROTOS: [&str; 11] = [
    "etcd/kv.proto",
    "etcd/auth.proto",
    "etcd/rpc.proto",
    "etcd/v3lock.proto",
    "etcd/v3election.proto",
    "client.proto",
    "diagnostics.proto",
    "history.proto",
    "command.proto",
    "peer.proto",
    "takeover.proto",
];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed={PROTO_DIR}");
    println!("cargo:rustc-env=OPT_LEVEL={}", std::env::var("OPT_LEVEL")?);
    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    let mut compiler = protox::Compiler::new([PROTO_DIR])?;
    compiler.include_imports(true).open_files(PROTOS)?;
    // The descriptors include options, which hold the paths of the JSON gateway. gRPC reflection serves them
    // too.
    std::fs::write(out.join("descriptors.bin"), compiler.encode_file_descriptor_set())?;
    std::fs::write(out.join("methods.rs"), method_enum(&compiler.descriptor_pool()))?;
    let mut descriptors = compiler.file_descriptor_set();
    descriptors
        .file
        .retain(|file| !file.package().starts_with("google."));
    tonic_prost_build::configure()
        .bytes(".")
        .codec_path("crate::codec::ProtobufCodec")
        .emit_rerun_if_changed(false)
        .compile_fds(descriptors)?;
    Ok(())
}

/// The packages whose services the client port serves, in addition to the standard gRPC services.
const CLIENT_PACKAGES: [&str; 4] = ["etcdserverpb", "v3lockpb", "v3electionpb", "pontoon.client"];

/// Generates an enum with a variant for each method of the client port, so that a `match` must cover them
/// all.
fn method_enum(descriptors: &protox::prost_reflect::DescriptorPool) -> String {
    let mut variants = String::new();
    let mut paths = String::new();
    let mut streaming = Vec::new();
    let services = descriptors.services();
    for service in services.filter(|service| CLIENT_PACKAGES.contains(&service.package_name())) {
        for method in service.methods() {
            // `LeaseGrant` already includes its service name; `Put` needs it as a prefix.
            let variant = match method.name().strip_prefix(service.name()) {
                Some(rest) if !rest.is_empty() => method.name().to_string(),
                _ => format!("{}{}", service.name(), method.name()),
            };
            variants += &format!("    {variant},\n");
            let path = format!("/{}/{}", service.full_name(), method.name());
            paths += &format!("    ({path:?}, Method::{variant}),\n");
            if method.is_server_streaming() {
                streaming.push(path);
            }
        }
    }
    format!(
        "/// Every method of the client port.\n\
         #[derive(Debug, Clone, Copy, PartialEq, Eq)]\n\
         pub enum Method {{\n{variants}}}\n\n\
         /// Each method with its gRPC path.\n\
         pub const METHODS: &[(&str, Method)] = &[\n{paths}];\n\n\
         /// The gRPC paths of the methods that return a stream of responses.\n\
         pub const STREAMING_PATHS: &[&str] = &{streaming:?};\n"
    )
}
