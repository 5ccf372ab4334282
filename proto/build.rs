//! Generates the types of all .proto files. It needs no protoc.

use protox::prost::Message;
use protox::prost_reflect::prost_types::DescriptorProto;
use std::path::{Path, PathBuf};

const FILES: [&str; 7] = [
    "inferencecache/v1alpha1/inferencecache.proto",
    "prefixd/engine/v1/engine.proto",
    "prefixd/subscribe/v1/subscribe.proto",
    "prefixd/live/v1/live.proto",
    "prefixd/node/v1/node.proto",
    "prefixd/admin/v1/admin.proto",
    "envoy/service/ext_proc/v3/external_processor.proto",
];

/// Messages of the contract that src/json.rs reads.
const JSON_MESSAGES: [&str; 6] =
    ["LookupRouteRequest", "SLO", "CacheStateUpdate", "PrefixEntry", "ReplicaStats", "CacheEvent"];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let root = Path::new("proto");
    println!("cargo:rerun-if-changed=proto");
    let descriptors = protox::compile(FILES, [root])?;
    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    std::fs::write(out.join("descriptors.bin"), descriptors.encode_to_vec())?;
    let mut public = descriptors.clone();
    public.file.retain(|file| file.package() == "inferencecache.v1alpha1");
    let mut prost = tonic_prost_build::Config::new();
    prost.bytes([
        ".inferencecache.v1alpha1",
        ".prefixd.engine.v1",
        ".prefixd.subscribe.v1",
        ".prefixd.node.v1",
        ".envoy",
    ]);
    for message in public.file.iter().flat_map(|file| &file.message_type) {
        if JSON_MESSAGES.contains(&message.name()) {
            derive_deserialize(&mut prost, message);
        }
    }
    let builder = tonic_prost_build::configure().codec_path("crate::codec::Codec");
    builder.clone().include_file("packages.rs").compile_fds_with_config(descriptors, prost)?;

    // The node's own server, see `server` in src/lib.rs.
    let out = out.join("server");
    std::fs::create_dir_all(&out)?;
    builder
        .build_client(false)
        .out_dir(out)
        .extern_path(".inferencecache.v1alpha1", "crate::inferencecache")
        .extern_path(".inferencecache.v1alpha1.CacheStateUpdate", "crate::ingest::Report")
        .extern_path(".inferencecache.v1alpha1.LookupRouteRequest", "crate::lookup_decoder::ReceivedLookup")
        .compile_fds(public)?;
    Ok(())
}

/// Lets serde read a message of the contract as src/json.rs describes.
fn derive_deserialize(prost: &mut tonic_prost_build::Config, message: &DescriptorProto) {
    let path = format!(".inferencecache.v1alpha1.{}", message.name());
    prost.message_attribute(&path, "#[derive(serde::Deserialize)] #[serde(default, deny_unknown_fields)]");
    for field in &message.field {
        let rule = match (message.name(), field.name()) {
            (_, "prefix_hash") => r#"deserialize_with = "crate::json::read_hash""#,
            (_, "block_hashes") => r#"deserialize_with = "crate::json::read_hashes""#,
            ("PrefixEntry", "tier") => r#"deserialize_with = "crate::json::read_tier""#,
            ("CacheEvent", "type") => r#"deserialize_with = "crate::json::read_event_type""#,
            // Only nodes set these.
            ("CacheEvent", "log_index" | "log_position" | "hash_scheme" | "missed_events") => "skip_deserializing",
            ("CacheEvent", "listing_started" | "listing_finished") => "skip_deserializing",
            _ => "",
        };
        let attribute = format!("#[serde(alias = {:?}, {rule})]", field.json_name());
        prost.field_attribute(format!("{path}.{}", field.name()), attribute);
    }
}
