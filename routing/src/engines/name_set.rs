//! Compares the names of engines, whatever their spelling.

use hashbrown::HashSet;
use prefixd_index::limits::MAX_ID_BYTES;
use prefixd_net::BaseUrl;

/// Names as they were given, and the addresses among them in their [`normalized`] form.
#[derive(Debug, Default)]
pub(crate) struct NameSet {
    given: HashSet<String>,
    addresses: HashSet<String>,
}

impl NameSet {
    pub(crate) fn insert(&mut self, name: &str) {
        self.given.insert(name.to_owned());
        self.addresses.extend(url_of_name(name).as_ref().map(normalized));
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.given.is_empty()
    }

    /// The names as they were given, and the addresses.
    pub(super) fn iter(&self) -> impl Iterator<Item = &str> {
        self.given.iter().chain(&self.addresses).map(String::as_str)
    }

    pub(super) fn addresses(&self) -> impl Iterator<Item = &str> {
        self.addresses.iter().map(String::as_str)
    }

    pub(crate) fn has_id(&self, id: &str) -> bool {
        self.given.contains(id)
    }

    pub(super) fn has_address(&self, address: &str) -> bool {
        self.addresses.contains(address)
    }
}

impl<'a> FromIterator<&'a str> for NameSet {
    fn from_iter<I: IntoIterator<Item = &'a str>>(names: I) -> Self {
        let mut set = Self::default();
        for name in names {
            set.insert(name);
        }
        set
    }
}

/// Parses a name that is a URL or `HOST:PORT`. A host alone is taken for a replica id.
pub(super) fn url_of_name(name: &str) -> Option<BaseUrl> {
    if name.len() > MAX_ID_BYTES || !name.contains(':') {
        return None;
    }
    // The base URL of an OpenAI client ends with `/v1`.
    let name = name.trim_end_matches('/');
    name.strip_suffix("/v1").unwrap_or(name).parse().ok()
}

/// The host, port and path of a URL, in a form that is equal for the usual spellings.
pub(super) fn normalized(url: &BaseUrl) -> String {
    let host = if url.host() == "localhost" { "127.0.0.1" } else { url.host() };
    format!("{host}:{}{}", url.port(), url.path())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_spellings_of_a_url_are_one_name() {
        for (name, expected) in [
            ("http://Engine:8000/v1/", Some("engine:8000")),
            ("engine:8000", Some("engine:8000")),
            ("https://engine/a/v1", Some("engine:443/a")),
            ("http://localhost:1", Some("127.0.0.1:1")),
            ("[::1]:1", Some("[::1]:1")),
            ("engine", None),
            ("ray:replica", None),
            ("ftp://engine:1", None),
        ] {
            assert_eq!(url_of_name(name).as_ref().map(normalized).as_deref(), expected, "{name}");
        }
    }
}
