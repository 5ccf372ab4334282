//! The rendered manifests match their sources. The first line of each has a digest of the sources and one of the rest
//! of the file, so that a forgotten rendering and an edited file are found without kubectl. With kubectl they are
//! rendered again.

use super::{documents, files, folder, kind_and_name, text};
use serde_json::Value;
use sha2::{Digest, Sha256};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::process::Command;

/// Names of the rendered files.
pub(super) const NAMES: [&str; 8] = ["base", "dev", "production", "gateway", "tls", "controller", "restore", "recover"];

/// Folder that is rendered into a file.
fn source_folder(name: &str) -> String {
    match name {
        "base" => name.to_owned(),
        "restore" | "recover" => format!("jobs/{name}"),
        overlay => format!("overlays/{overlay}"),
    }
}

/// Digest of the paths and contents of all sources.
fn sources_digest() -> String {
    let mut digest = Sha256::new();
    for folder_name in ["base", "components", "jobs", "overlays"] {
        for path in files(&folder().join(folder_name)) {
            let name = path.strip_prefix(folder()).expect("a path in the folder").display().to_string();
            let content = fs::read(&path).expect("a file");
            digest.update((name.len() as u64).to_be_bytes());
            digest.update(&name);
            digest.update((content.len() as u64).to_be_bytes());
            digest.update(&content);
        }
    }
    hex(digest)
}

/// The first half of a digest as text.
fn hex(digest: Sha256) -> String {
    digest.finalize()[..8].iter().map(|byte| format!("{byte:02x}")).collect()
}

/// The first line of a rendered file whose other lines are `content`.
fn first_line(name: &str, sources: &str, content: &str) -> String {
    let content = hex(Sha256::new_with_prefix(content));
    let folder = source_folder(name);
    format!("# Rendered by `kubectl kustomize {folder}`, do not edit. Digests: sources {sources}, this file {content}")
}

/// Renders a folder; `None` if there is no kubectl.
fn render(name: &str) -> Option<String> {
    let output = Command::new("kubectl").arg("kustomize").arg(folder().join(source_folder(name))).output().ok()?;
    let error = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(output.status.success(), "kubectl kustomize {}: {error}", source_folder(name));
    Some(String::from_utf8(output.stdout).expect("UTF-8"))
}

fn documents_by_name(text: &str) -> BTreeMap<String, Value> {
    documents(text).into_iter().map(|document| (kind_and_name(&document), document)).collect()
}

#[test]
fn rendered_files_match_their_sources() {
    let sources = sources_digest();
    let write = std::env::var_os("PREFIXD_WRITE_MANIFESTS").is_some();
    for name in NAMES {
        let path = format!("deploy/statefulset/rendered/{name}.yaml");
        let rendered_again = render(name);
        if write {
            let content = rendered_again.as_deref().expect("PREFIXD_WRITE_MANIFESTS needs kubectl");
            let file = folder().join(format!("rendered/{name}.yaml"));
            fs::write(file, format!("{}\n{content}", first_line(name, &sources, content))).expect("a file is written");
        }
        let text = text(&path);
        let (first, content) = text.split_once('\n').expect("a first line");
        assert_eq!(
            first,
            first_line(name, &sources, content),
            "{path} doesn't match its sources, or was edited. Render it with kubectl: PREFIXD_WRITE_MANIFESTS=1 cargo \
             test --test tidy manifests"
        );
        if let Some(rendered_again) = rendered_again {
            // Another release of kubectl may order fields and documents differently.
            assert_eq!(documents_by_name(&rendered_again), documents_by_name(content), "{path}");
        }
    }
}

#[test]
fn every_source_is_used_and_names_are_unique() {
    let mut unused = Vec::new();
    for folder_name in ["base", "components", "jobs", "overlays"] {
        let files = files(&folder().join(folder_name));
        for path in files.iter().filter(|path| !path.ends_with("kustomization.yaml")) {
            let name = path.file_name().expect("a name").to_string_lossy().into_owned();
            let list = fs::read_to_string(path.with_file_name("kustomization.yaml")).expect("a kustomization.yaml");
            if !list.contains(&name) {
                unused.push(path.display().to_string());
            }
        }
    }
    assert!(unused.is_empty(), "no kustomization.yaml lists {unused:?}");
    for name in NAMES {
        let documents = documents(&text(&format!("deploy/statefulset/rendered/{name}.yaml")));
        let names: BTreeSet<String> = documents.iter().map(kind_and_name).collect();
        assert_eq!(documents.len(), names.len(), "{name}");
    }
}
