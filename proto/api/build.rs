//! Generates the messages and stubs of the public API.

#[path = "../codegen.rs"]
mod codegen;

use protox::prost_reflect::prost_types::DescriptorProto;
use std::error::Error;
use std::path::PathBuf;

const FILES: [&str; 3] = [
    "inferencecache/v1alpha1/inferencecache.proto",
    "prefixd/engine/v1/engine.proto",
    "prefixd/gateway/v1/gateway.proto",
];

/// Messages of the contract that src/json.rs reads.
const JSON_MESSAGES: [&str; 7] =
    ["LookupRouteRequest", "Media", "SLO", "CacheStateUpdate", "PrefixEntry", "ReplicaStats", "CacheEvent"];

fn main() -> Result<(), Box<dyn Error>> {
    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    let descriptors = codegen::parse(&FILES, &["../proto"])?;
    let mut prost = tonic_prost_build::Config::new();
    prost.bytes(["."]);
    let contract = descriptors.file.iter().filter(|file| file.package() == "inferencecache.v1alpha1");
    for message in contract.flat_map(|file| &file.message_type) {
        if JSON_MESSAGES.contains(&message.name()) {
            derive_deserialize(&mut prost, message);
        }
    }
    codegen::generate(descriptors, tonic_prost_build::configure().include_file("packages.rs"), prost, &out)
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
            ("CacheEvent", "listing_started" | "listing_finished" | "cluster_id") => "skip_deserializing",
            _ => "",
        };
        let attribute = format!("#[serde(alias = {:?}, {rule})]", field.json_name());
        prost.field_attribute(format!("{path}.{}", field.name()), attribute);
    }
}
