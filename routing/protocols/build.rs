//! Generates the messages and stubs of the router.

#[path = "../../proto/codegen.rs"]
mod codegen;

use protox::prost::Message;
use std::error::Error;
use std::path::PathBuf;
use tonic_prost_build::Config;

const FILES: &[&str] = &[
    "envoy/service/ext_proc/v3/external_processor.proto",
    "prefixd/live/v1/router.proto",
    "prefixd/subscribe/v1/subscribe.proto",
];

fn main() -> Result<(), Box<dyn Error>> {
    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    let mut descriptors = codegen::parse(FILES, &["proto", "../../proto/proto"])?;
    std::fs::write(out.join("descriptors.bin"), descriptors.encode_to_vec())?;

    // prefixd-proto has the messages and stubs of the imported files. live.proto shares its package with router.proto.
    let tonic = tonic_prost_build::configure()
        .extern_path(".inferencecache.v1alpha1", "::prefixd_proto::inferencecache")
        .extern_path(".prefixd.engine.v1", "::prefixd_proto::engine");
    let mut prost = Config::new();
    for imported in descriptors.file.iter_mut().filter(|file| !FILES.contains(&file.name())) {
        imported.service.clear();
        if imported.package() == "prefixd.live.v1" {
            for message in &imported.message_type {
                let name = message.name();
                prost.extern_path(format!(".prefixd.live.v1.{name}"), format!("::prefixd_proto::live::{name}"));
            }
        }
    }
    prost.bytes([".envoy", ".prefixd.subscribe.v1"]);
    codegen::generate(descriptors, tonic.include_file("packages.rs"), prost, &out)
}
