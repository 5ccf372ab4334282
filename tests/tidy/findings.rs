//! Each code of a finding is declared once, and used to make a finding in one place.

use crate::sources;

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
