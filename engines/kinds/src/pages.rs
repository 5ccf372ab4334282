//! Response bodies fetched from an engine, by path.

use bytes::Bytes;
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;

/// Bodies of successful responses, by path.
#[derive(Clone, Debug, Default)]
pub struct Pages(pub BTreeMap<&'static str, Bytes>);

impl Pages {
    /// Pages that all have the same body, for tests.
    pub fn repeated(paths: &[&'static str], body: impl AsRef<[u8]>) -> Self {
        let body = Bytes::copy_from_slice(body.as_ref());
        Self(paths.iter().map(|path| (*path, body.clone())).collect())
    }

    pub(crate) fn get(&self, path: &str) -> Option<&[u8]> {
        self.0.get(path).map(|body| &**body)
    }

    /// A page as JSON; `None` if it is absent or has another shape.
    pub(crate) fn json<T: DeserializeOwned>(&self, path: &str) -> Option<T> {
        serde_json::from_slice(self.get(path)?).ok()
    }
}
