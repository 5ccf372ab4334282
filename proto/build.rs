//! Generates the types of all .proto files. It needs no protoc.

use protox::prost::Message;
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
