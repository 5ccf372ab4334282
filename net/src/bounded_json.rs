//! Types for deserializing untrusted JSON with a bounded number of elements. Each collection is its own visitor, which
//! begins empty.

use serde::de::{Deserialize, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;
use std::collections::BTreeMap;
use std::fmt;

/// The first `MAX` elements of an array. Further elements are skipped.
#[derive(Debug)]
pub struct FirstElements<T, const MAX: usize>(pub Vec<T>);

/// An object with at most `MAX` keys. A further key is an error.
#[derive(Debug)]
pub struct SmallMap<T, const MAX: usize>(pub BTreeMap<String, T>);

/// A value that is `None` if it isn't a valid `T`. The document must be parsed from a slice or a string.
#[derive(Debug)]
pub struct Lenient<T>(pub Option<T>);

impl<'de, T: Deserialize<'de>, const MAX: usize> Deserialize<'de> for FirstElements<T, MAX> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_seq(Self(Vec::new()))
    }
}

impl<'de, T: Deserialize<'de>, const MAX: usize> Visitor<'de> for FirstElements<T, MAX> {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an array")
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut array: A) -> Result<Self, A::Error> {
        while self.0.len() < MAX {
            let Some(element) = array.next_element()? else { return Ok(self) };
            self.0.push(element);
        }
        while array.next_element::<IgnoredAny>()?.is_some() {}
        Ok(self)
    }
}

impl<'de, T: Deserialize<'de>, const MAX: usize> Deserialize<'de> for SmallMap<T, MAX> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self(BTreeMap::new()))
    }
}

impl<'de, T: Deserialize<'de>, const MAX: usize> Visitor<'de> for SmallMap<T, MAX> {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "an object with at most {MAX} keys")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut object: A) -> Result<Self, A::Error> {
        while let Some(key) = object.next_key()? {
            if self.0.len() == MAX {
                return Err(A::Error::invalid_length(MAX + 1, &self));
            }
            self.0.insert(key, object.next_value()?);
        }
        Ok(self)
    }
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Lenient<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = Option::<&'de RawValue>::deserialize(deserializer)?;
        Ok(Self(text.and_then(|text| serde_json::from_str(text.get()).ok())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::from_str;

    #[test]
    fn collections_stay_within_their_limits() {
        assert_eq!(from_str::<FirstElements<u8, 2>>("[1, 2, 3]").unwrap().0, [1, 2]);
        let object = r#"{"a": 1, "b": 2}"#;
        assert_eq!(from_str::<SmallMap<u8, 2>>(object).unwrap().0.len(), 2);
        from_str::<SmallMap<u8, 1>>(object).unwrap_err();
    }
}
