//! Code generation that the build scripts of all crates with .proto files share. It needs no protoc.

use protox::prost_reflect::prost_types::FileDescriptorSet;
use regex::Regex;
use std::error::Error;
use std::path::Path;
use tonic_prost_build::{Builder, Config};

/// Parses `files` and their imports, which are relative to one of the `roots`, and tells cargo to watch them.
pub(crate) fn parse(files: &[&str], roots: &[&str]) -> Result<FileDescriptorSet, Box<dyn Error>> {
    let descriptors = protox::compile(files, roots)?;
    for file in &descriptors.file {
        for root in roots {
            let path = Path::new(root).join(file.name());
            if path.exists() {
                println!("cargo:rerun-if-changed={}", path.display());
            }
        }
    }
    Ok(descriptors)
}

/// Writes a Rust file for each package into `out`. The services use `crate::codec::Codec`.
pub(crate) fn generate(
    descriptors: FileDescriptorSet,
    tonic: Builder,
    prost: Config,
    out: &Path,
) -> Result<(), Box<dyn Error>> {
    std::fs::create_dir_all(out)?;
    tonic.codec_path("crate::codec::Codec").out_dir(out).compile_fds_with_config(descriptors, prost)?;
    remove_async_trait(out)
}

/// Makes the generated service traits in a folder return `impl Future`, so that services implement them with a plain
/// `async fn`.
///
/// `#[async_trait]` adds lifetime bounds to each method, under which rustc doesn't cache that a type is `Send`. For the
/// large types of a node, proving that again and again takes longer than compiling their code.
fn remove_async_trait(folder: &Path) -> Result<(), Box<dyn Error>> {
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
