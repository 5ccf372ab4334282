//! Generates the types of all .proto files. It needs no protoc.

use protox::prost::Message;
use protox::prost_reflect::prost_types::DescriptorProto;
use regex::Regex;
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
    let server = out.join("server");
    std::fs::create_dir_all(&server)?;
    builder
        .build_client(false)
        .out_dir(&server)
        .extern_path(".inferencecache.v1alpha1", "crate::inferencecache")
        .extern_path(".inferencecache.v1alpha1.CacheStateUpdate", "crate::ingest::Report")
        .extern_path(".inferencecache.v1alpha1.LookupRouteRequest", "crate::lookup_decoder::ReceivedLookup")
        .compile_fds(public)?;
    remove_async_trait(&out)?;
    remove_async_trait(&server)
}

/// Makes the generated service traits in a folder return `impl Future`, so that services implement them with a plain
/// `async fn`.
///
/// `#[async_trait]` adds lifetime bounds to each method, under which rustc doesn't cache that a type is `Send`. For the
/// large types of a node, proving that again and again takes longer than compiling their code.
fn remove_async_trait(folder: &Path) -> Result<(), Box<dyn std::error::Error>> {
    // Only the methods of traits end with a semicolon before any brace.
    let method = Regex::new(r"async (?<signature>fn [a-z_]+\([^{;]*\)) -> (?<output>[^{;]*);")?;
    for entry in std::fs::read_dir(folder)? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "rs") {
            let code = std::fs::read_to_string(&path)?.replace("    #[async_trait]\n", "");
            let code = method.replace_all(&code, "$signature -> impl Future<Output = $output> + Send;");
            std::fs::write(&path, code.as_bytes())?;
        }
    }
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
            ("CacheEvent", "listing_started" | "listing_finished" | "cluster_id") => "skip_deserializing",
            _ => "",
        };
        let attribute = format!("#[serde(alias = {:?}, {rule})]", field.json_name());
        prost.field_attribute(format!("{path}.{}", field.name()), attribute);
    }
}
