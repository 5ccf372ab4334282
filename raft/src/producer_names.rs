//! Formats the names of producers for findings, warnings and the log. Producers choose their names, so the names are
//! shortened and escaped.

use prefixd_index::engine::ReplicaId;

/// Maximum length of a name in characters.
const MAX_NAME_CHARS: usize = 100;
/// Maximum number of producers that one finding names.
pub(crate) const MAX_LISTED: usize = 5;

/// Returns the first [`MAX_NAME_CHARS`] characters of a name.
pub fn shorten(name: &str) -> &str {
    match name.char_indices().nth(MAX_NAME_CHARS) {
        Some((end, _)) => &name[..end],
        None => name,
    }
}

/// Names a replica: `replica "r1" of tenant "acme" and model "llama"`.
pub fn describe(id: &ReplicaId) -> String {
    format!("replica {:?} of tenant {:?} and model {:?}", shorten(&id.replica), shorten(&id.tenant), shorten(&id.model))
}

/// Describes the first [`MAX_LISTED`] items, and counts the others.
pub fn list<T>(items: &[T], describe_item: impl Fn(&T) -> String) -> String {
    list_first(items, items.len(), describe_item)
}

/// Like [`list`], for a list of `count` items of which `items` contains only the beginning.
pub(crate) fn list_first<T>(items: &[T], count: usize, describe_item: impl Fn(&T) -> String) -> String {
    let mut parts: Vec<String> = items.iter().take(MAX_LISTED).map(describe_item).collect();
    if count > MAX_LISTED {
        parts.push(format!("and {} more", count - MAX_LISTED));
    }
    parts.join("; ")
}
