//! Current addresses of members whose address was changed.
//!
//! openraft creates the client of a member once, with the address that the member had then. [`AddressBook`] maps such
//! an address to the current one each time a connection is made.

use crate::member::Member;
use parking_lot::Mutex;
use std::collections::BTreeMap;

/// Maximum number of former addresses that are kept.
const MAX_FORMER_ADDRESSES: usize = 64;

/// Former addresses of members, and the current ones.
#[derive(Debug, Default)]
pub(crate) struct AddressBook(Mutex<Addresses>);

#[derive(Debug, Default)]
struct Addresses {
    /// Name and address of each disk in the latest membership.
    members: BTreeMap<u64, (String, String)>,
    /// (Name, former address) to the current address. The former one is empty for a founder.
    current: BTreeMap<(String, String), String>,
}

impl AddressBook {
    /// Takes over the current membership. Returns true if an address changed.
    pub(crate) fn update(&self, members: &[Member]) -> bool {
        let mut addresses = self.0.lock();
        let members: BTreeMap<u64, (String, String)> =
            members.iter().map(|member| (member.node_id, (member.name.clone(), member.addr.clone()))).collect();
        if addresses.members == members {
            return false;
        }
        let before = std::mem::replace(&mut addresses.members, members.clone());
        let mut changed = false;
        for (id, (name, addr)) in &members {
            let Some((_, former)) = before.get(id).filter(|(_, former)| former != addr) else { continue };
            for ((of, _), current) in &mut addresses.current {
                if of == name && current == former {
                    current.clone_from(addr);
                }
            }
            addresses.current.insert((name.clone(), former.clone()), addr.clone());
            changed |= !former.is_empty();
        }
        // An address that is in use again stands for itself.
        addresses.current.retain(|(name, former), _| !members.values().any(|(of, addr)| of == name && addr == former));
        while addresses.current.len() > MAX_FORMER_ADDRESSES {
            addresses.current.pop_first();
        }
        changed
    }

    /// The current address of the member `name` that once had the address `known`.
    pub(crate) fn current_address(&self, name: &str, known: &str) -> String {
        let addresses = self.0.lock();
        let current = addresses.current.get(&(name.to_owned(), known.to_owned()));
        current.cloned().unwrap_or_else(|| known.to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(node_id: u64, name: &str, addr: &str) -> Member {
        Member { node_id, name: name.into(), addr: addr.into(), voter: true }
    }

    #[test]
    fn maps_former_addresses_to_the_current_one() {
        let book = AddressBook::default();
        assert!(!book.update(&[member(2, "b", "b:1")]) && book.current_address("b", "b:1") == "b:1");
        assert!(book.update(&[member(2, "b", "b:2")]));
        assert!(!book.update(&[member(2, "b", "b:2")]));
        assert!(book.update(&[member(2, "b", "b:3")]));
        for former in ["b:1", "b:2", "b:3"] {
            assert_eq!(book.current_address("b", former), "b:3");
        }
        assert_eq!(book.current_address("a", "b:1"), "b:1", "another name");
        // The member is back at its first address, and a new disk of its name has the second one.
        assert!(book.update(&[member(2, "b", "b:1"), member(5, "b", "b:2")]));
        assert_eq!((book.current_address("b", "b:1"), book.current_address("b", "b:3")), ("b:1".into(), "b:1".into()));
        assert_eq!(book.current_address("b", "b:2"), "b:2");
    }

    #[test]
    fn finds_founders_whose_addresses_were_added_later() {
        let book = AddressBook::default();
        assert!(!book.update(&[member(2, "b", "")]) && book.current_address("b", "").is_empty());
        assert!(!book.update(&[member(2, "b", "b:1")]), "no address has changed");
        assert_eq!(book.current_address("b", ""), "b:1");
    }
}
