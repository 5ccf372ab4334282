//! Markdown pages: each relative link leads to a file and a heading that exist, and the book has all pages of docs/.

use super::root;
use std::collections::BTreeMap;
use std::path::{Component, Path, PathBuf};

/// A code block.
pub struct CodeBlock {
    /// Language after the opening fence, like `sh`.
    pub language: String,
    /// Its lines.
    pub text: String,
}

/// A Markdown file.
#[derive(Default)]
pub struct Page {
    /// Code blocks in order.
    pub blocks: Vec<CodeBlock>,
    links: Vec<String>,
    anchors: Vec<String>,
}

impl Page {
    /// Reads a page by its path from the root.
    pub fn read(path: &Path) -> Self {
        let text = std::fs::read_to_string(root().join(path)).expect("a page can be read");
        let (mut page, mut is_code) = (Self::default(), false);
        for line in text.lines() {
            if let Some(language) = line.trim_start().strip_prefix("```") {
                is_code = !is_code;
                if is_code {
                    page.blocks.push(CodeBlock { language: language.to_owned(), text: String::new() });
                }
            } else if is_code {
                let block = page.blocks.last_mut().expect("a block has begun");
                block.text += &format!("{line}\n");
            } else {
                let links = line.split("](").skip(1).filter_map(|rest| rest.split_once(')'));
                page.links.extend(links.map(|(link, _)| link.to_owned()));
                if line.starts_with('#') {
                    page.add_anchor(line.trim_start_matches('#').trim());
                }
            }
        }
        page
    }

    /// True if a heading has this anchor.
    pub fn has_anchor(&self, anchor: &str) -> bool {
        self.anchors.iter().any(|other| other == anchor)
    }

    /// Adds the anchor of a heading, as GitHub and mdBook make it.
    fn add_anchor(&mut self, heading: &str) {
        let is_kept = |letter: &char| letter.is_alphanumeric() || matches!(letter, ' ' | '-' | '_');
        let anchor: String = heading.to_lowercase().chars().filter(is_kept).collect();
        let anchor = anchor.replace(' ', "-");
        let earlier = self.anchors.iter().filter(|other| **other == anchor).count();
        self.anchors.push(if earlier == 0 { anchor } else { format!("{anchor}-{earlier}") });
    }
}

/// All Markdown files, by their path from the root.
pub fn pages() -> BTreeMap<PathBuf, Page> {
    let (mut pages, mut folders) = (BTreeMap::new(), vec![PathBuf::new()]);
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(root().join(&folder)).expect("a folder can be read") {
            let name = entry.expect("a folder can be read").file_name();
            let path = folder.join(&name);
            let is_foreign = name == "target" || name == "node_modules" || name.to_string_lossy().starts_with('.');
            if is_foreign {
                continue;
            }
            if root().join(&path).is_dir() {
                folders.push(path);
            } else if path.extension().is_some_and(|extension| extension == "md") {
                let page = Page::read(&path);
                pages.insert(path, page);
            }
        }
    }
    assert!(pages.len() > 20, "only {} pages found", pages.len());
    pages
}

/// The path from the root to which a link leads, without `..`.
fn target(page: &Path, link: &str) -> PathBuf {
    let mut target = page.parent().map(Path::to_path_buf).unwrap_or_default();
    for part in Path::new(link).components() {
        match part {
            Component::ParentDir => drop(target.pop()),
            part => target.push(part),
        }
    }
    target
}

#[test]
fn links_lead_to_files_and_headings() {
    let (pages, mut wrong, mut seen) = (pages(), Vec::new(), 0);
    for (path, page) in &pages {
        for link in page.links.iter().filter(|link| !link.contains("://")) {
            seen += 1;
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
            let target = if file.is_empty() { path.clone() } else { target(path, file) };
            if !root().join(&target).exists()
                || !anchor.is_empty() && !pages.get(&target).is_some_and(|page| page.has_anchor(anchor))
            {
                wrong.push(format!("{}: {link}", path.display()));
            }
        }
    }
    assert!(wrong.is_empty(), "dead links: {wrong:#?}");
    assert!(seen > 50, "only {seen} links");
}

#[test]
fn the_book_has_all_pages_of_docs() {
    let (pages, summary) = (pages(), Path::new("docs/SUMMARY.md"));
    let listed: Vec<_> = pages[summary].links.iter().map(|link| target(summary, link)).collect();
    let is_missing = |path: &&PathBuf| path.starts_with("docs") && **path != summary && !listed.contains(path);
    let missing: Vec<_> = pages.keys().filter(is_missing).collect();
    assert!(missing.is_empty(), "docs/SUMMARY.md doesn't list {missing:?}");
}

#[test]
fn the_contract_has_the_test_vectors_of_the_clients() {
    let read = |path: &str| std::fs::read_to_string(root().join(path)).expect("a file");
    let contract = read("docs/grpc-api.md");
    // Only nodes hash images, so that vector is in a test of the index.
    let vectors = read("clients/fingerprint_vectors.json") + &read("index/src/tests/vectors.rs");
    let is_hash = |word: &&str| word.len() == 16 && word.bytes().all(|byte| byte.is_ascii_hexdigit());
    let hashes: Vec<_> = contract.split('`').filter(is_hash).collect();
    assert!(hashes.len() >= 5, "{hashes:?}");
    let unknown: Vec<_> = hashes.iter().filter(|hash| !vectors.contains(*hash)).collect();
    assert!(unknown.is_empty(), "{unknown:?}");
}

#[test]
fn the_api_reference_has_a_row_for_every_call() {
    let reference = std::fs::read_to_string(root().join("docs/grpc-api.md")).expect("a file");
    for file in [
        "inferencecache/v1alpha1/inferencecache.proto",
        "prefixd/engine/v1/engine.proto",
        "prefixd/gateway/v1/gateway.proto",
    ] {
        let text = std::fs::read_to_string(root().join("proto/proto").join(file)).expect("a file");
        let signatures = text.lines().filter_map(|line| line.trim_start().strip_prefix("rpc "));
        let calls: Vec<_> = signatures.filter_map(|signature| signature.split('(').next()).collect();
        assert!(!calls.is_empty(), "{file} has no calls");
        for call in calls {
            assert!(reference.contains(&format!("\n| `{call}` |")), "docs/grpc-api.md has no row for {call}");
        }
    }
}

#[test]
fn the_api_reference_has_a_row_for_every_header() {
    let reference = std::fs::read_to_string(root().join("docs/grpc-api.md")).expect("a file");
    let mut sources = vec![root().join("proto/api/src/lib.rs")];
    for entry in std::fs::read_dir(root().join("server/src/grpc")).expect("a folder can be read") {
        sources.push(entry.expect("a folder can be read").path());
    }
    let mut seen = 0;
    for source in sources.iter().filter(|source| source.is_file()) {
        let text = std::fs::read_to_string(source).expect("a file");
        for header in text.split('"').filter(|literal| literal.starts_with("x-prefixd-")) {
            seen += 1;
            assert!(reference.contains(&format!("\n| `{header}")), "docs/grpc-api.md has no row for {header}");
        }
    }
    assert!(seen > 5, "only {seen} headers");
}
