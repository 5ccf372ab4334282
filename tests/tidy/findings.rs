//! Each code of a finding is declared once, used to make a finding in one place, and listed in docs/findings.md.

use crate::{root, sources};
use std::fs;

/// The names in all tables of codes, sorted.
pub fn declared_codes() -> Vec<String> {
    let mut names = Vec::new();
    for (path, text) in sources() {
        if path.ends_with("/finding_codes.rs") {
            for arguments in text.split("Code::new(").skip(1) {
                names.push(arguments.split('"').nth(1).expect("a name").to_owned());
            }
        }
    }
    assert!(!names.is_empty(), "no table of codes was found");
    names.sort();
    names
}

#[test]
fn the_documentation_lists_every_code() {
    let page = fs::read_to_string(root().join("docs/findings.md")).expect("the page can be read");
    let mut documented: Vec<&str> =
        page.lines().filter_map(|line| line.strip_prefix("| `")?.split('`').next()).collect();
    documented.sort_unstable();
    documented.dedup();
    assert_eq!(declared_codes(), documented);
}

#[test]
fn each_kind_of_finding_is_made_in_one_place() {
    let mut made = Vec::new();
    for (path, text) in sources() {
        if !path.contains("src/") || path.ends_with("tests.rs") {
            continue;
        }
        let production = text.split("#[cfg(test)]\nmod tests {").next().expect("a first part");
        for arguments in production.split("Finding::new(").skip(1) {
            let code = arguments.split(',').nth(1).expect("a second argument");
            let constant = code.trim().rsplit("::").next().expect("a last segment");
            made.push(constant.to_lowercase());
        }
    }
    made.sort();
    assert_eq!(made, declared_codes());
}
