//! Compiles `proto/` in pure Rust (protox), so that a fresh machine needs no protoc.

use std::path::PathBuf;

const PROTOS: [&str; 9] = [
    "etcd/kv.proto",
    "etcd/auth.proto",
    "etcd/rpc.proto",
    "etcd/v3lock.proto",
    "etcd/v3election.proto",
    "client.proto",
    "command.proto",
    "peer.proto",
    "takeover.proto",
];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=proto");
    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    let mut compiler = protox::Compiler::new(["proto"])?;
    compiler.include_imports(true).open_files(PROTOS)?;
    // With their options, which hold the paths of the JSON gateway; served by gRPC reflection too.
    std::fs::write(out.join("descriptors.bin"), compiler.encode_file_descriptor_set())?;
    std::fs::write(out.join("methods.rs"), method_enum(&compiler.descriptor_pool()))?;
    let mut descriptors = compiler.file_descriptor_set();
    descriptors
        .file
        .retain(|file| !file.package().starts_with("google."));
    tonic_prost_build::configure()
        .bytes(".")
        .codec_path("crate::transport::codec::ProtobufCodec")
        .emit_rerun_if_changed(false)
        .compile_fds(descriptors)?;
    Ok(())
}

/// Packages whose services the client port has, besides those of every gRPC server.
const CLIENT_PACKAGES: [&str; 4] = ["etcdserverpb", "v3lockpb", "v3electionpb", "pontoon.client"];

/// Every method of the client port as a variant, so that a `match` can say something of each.
fn method_enum(descriptors: &protox::prost_reflect::DescriptorPool) -> String {
    let mut variants = String::new();
    let mut paths = String::new();
    let services = descriptors.services();
    for service in services.filter(|service| CLIENT_PACKAGES.contains(&service.package_name())) {
        for method in service.methods() {
            // `LeaseGrant` says it all; `Put` needs its service.
            let variant = match method.name().strip_prefix(service.name()) {
                Some(rest) if !rest.is_empty() => method.name().to_string(),
                _ => format!("{}{}", service.name(), method.name()),
            };
            variants += &format!("    {variant},\n");
            paths += &format!(
                "    (\"/{}/{}\", Method::{variant}),\n",
                service.full_name(),
                method.name()
            );
        }
    }
    format!(
        "/// Every method of the client port.\n\
         #[derive(Debug, Clone, Copy, PartialEq, Eq)]\n\
         pub enum Method {{\n{variants}}}\n\n\
         /// With their paths.\n\
         pub const METHODS: &[(&str, Method)] = &[\n{paths}];\n"
    )
}
