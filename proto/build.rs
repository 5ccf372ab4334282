//! Generates the messages between nodes and for operators, and the node's server of the public API.

mod codegen;

use protox::prost::Message;
use std::error::Error;
use std::path::PathBuf;
use tonic_prost_build::Config;

const FILES: &[&str] = &["prefixd/live/v1/live.proto", "prefixd/node/v2/node.proto", "prefixd/admin/v1/admin.proto"];

/// Admin messages whose field names are also the JSON keys of `prefixd ctl`.
const JSON_MESSAGES: &[&str] = &["StatusResponse", "MemberStatus", "PoolPolicy", "Template", "RestorePlan"];

fn main() -> Result<(), Box<dyn Error>> {
    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    let mut descriptors = codegen::parse(FILES, &["proto"])?;
    // No other file imports the gateway's API, but reflection must describe it.
    let mut described = descriptors.clone();
    described.file.extend(codegen::parse(&["prefixd/gateway/v1/gateway.proto"], &["proto"])?.file);
    std::fs::write(out.join("descriptors.bin"), described.encode_to_vec())?;
    let tonic = tonic_prost_build::configure()
        .extern_path(".inferencecache.v1alpha1", "::prefixd_api::inferencecache")
        .extern_path(".prefixd.engine.v1", "::prefixd_api::engine");

    // See `server` in src/lib.rs.
    let mut contract = descriptors.clone();
    contract.file.retain(|file| file.package() == "inferencecache.v1alpha1");
    let server = tonic
        .clone()
        .build_client(false)
        .extern_path(".inferencecache.v1alpha1.CacheStateUpdate", "crate::ingest::Report")
        .extern_path(".inferencecache.v1alpha1.LookupRouteRequest", "crate::lookup_decoder::EncodedLookup")
        .extern_path(".inferencecache.v1alpha1.LookupPDRouteRequest", "crate::lookup_decoder::EncodedLookup");
    codegen::generate(contract, server, Config::new(), &out.join("server"))?;

    // prefixd-api has the stubs of the imported files.
    for imported in descriptors.file.iter_mut().filter(|file| !FILES.contains(&file.name())) {
        imported.service.clear();
    }
    let mut prost = Config::new();
    for name in JSON_MESSAGES {
        prost.message_attribute(format!(".prefixd.admin.v1.{name}"), "#[derive(serde::Serialize)]");
    }
    prost.field_attribute(".prefixd.admin.v1.StatusResponse.engines", "#[serde(skip)]");
    prost.field_attribute(".prefixd.admin.v1.StatusResponse.findings", "#[serde(skip)]");
    prost.field_attribute(".prefixd.admin.v1.MemberStatus.findings", "#[serde(skip)]");
    prost.field_attribute(".prefixd.admin.v1.MemberStatus.findings_unknown", "#[serde(skip)]");
    prost.bytes([".prefixd.node.v2"]);
    prost.message_attribute(
        ".prefixd.admin.v1.Replica",
        "#[derive(serde::Serialize, serde::Deserialize)] #[serde(default)]",
    );
    codegen::generate(descriptors, tonic.include_file("packages.rs"), prost, &out)
}
