//! Environment variables for the memory allocator. The allocator reads them before `main`, so whoever starts a node
//! must set them: the container image, `prefixd dev` and the benchmarks do. See "Memory" in docs/operate-a-cluster.md.

use std::ffi::OsStr;

/// Names and values of the variables.
pub const VARIABLES: [(&str, &str); 1] = [
    // Milliseconds before freed memory is returned to the system. With the default of one second, the buffers that a
    // snapshot has freed add up to several times its working set.
    ("MIMALLOC_PURGE_DELAY", "10"),
];

/// Returns the variables that the operator hasn't set.
pub fn unset_variables(is_set: impl Fn(&OsStr) -> bool) -> impl Iterator<Item = (&'static str, &'static str)> {
    VARIABLES.into_iter().filter(move |(name, _)| !is_set(OsStr::new(name)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::Path;

    #[test]
    fn keeps_variables_that_the_operator_has_set() {
        assert_eq!(unset_variables(|_| false).count(), VARIABLES.len());
        assert_eq!(unset_variables(|name| name == "MIMALLOC_PURGE_DELAY").count(), VARIABLES.len() - 1);
    }

    #[test]
    fn image_and_documentation_have_the_same_variables() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        let image = std::fs::read_to_string(root.join("deploy/Dockerfile")).unwrap();
        let page = std::fs::read_to_string(root.join("docs/operate-a-cluster.md")).unwrap();
        for (name, value) in VARIABLES {
            let assignment = format!("{name}={value}");
            assert!(image.split_whitespace().any(|word| word == assignment), "deploy/Dockerfile doesn't set {name}");
            assert!(page.contains(&format!("`{name}={value}`")), "docs/operate-a-cluster.md doesn't mention {name}");
        }
        let is_assignment = |word: &&str| word.starts_with("MIMALLOC_") && word.contains('=');
        let assignments = image.split_whitespace().filter(is_assignment).count();
        assert_eq!(assignments, VARIABLES.len(), "deploy/Dockerfile sets other variables of the allocator");
    }
}
