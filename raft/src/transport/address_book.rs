//! Current addresses of members whose address was changed.
//!
//! openraft creates the client of a member once, with the address that the member had then. [`AddressBook`] maps such
//! an address to the current one each time a connection is made.

use crate::member::Member;
use parking_lot::Mutex;
use std::collections::BTreeMap;

/// Maximum number of former addresses. It only bounds the memory: the excess is dropped by name, not by age.
const MAX_FORMER_ADDRESSES: usize = 64;

/// Former addresses of members, and the current ones.
#[derive(Debug, Default)]
pub(crate) struct AddressBook(Mutex<Addresses>);

#[derive(Debug, Default)]
struct Addresses {
    /// The latest membership, by node id.
    members: BTreeMap<u64, NamedAddress>,
    /// Maps a former address to the current address. Never contains a chain of redirects.
    redirects: BTreeMap<NamedAddress, String>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct NamedAddress {
    name: String,
    addr: String,
}

impl NamedAddress {
    fn new(name: &str, addr: &str) -> Self {
        Self { name: name.to_owned(), addr: addr.to_owned() }
    }

    /// The first membership of a cluster stores empty addresses. They are redirected like any other address.
    fn is_unset(&self) -> bool {
        self.addr.is_empty()
    }
}

impl Addresses {
    /// Redirects `former`, and the older addresses that were redirected to it, to `new_addr`.
    fn redirect(&mut self, former: NamedAddress, new_addr: &str) {
        for (older, target) in &mut self.redirects {
            if older.name == former.name && *target == former.addr {
                new_addr.clone_into(target);
            }
        }
        self.redirects.insert(former, new_addr.to_owned());
    }

    fn prune_redirects(&mut self) {
        // An address that is in use again must not be redirected.
        for current in self.members.values() {
            self.redirects.remove(current);
        }
        while self.redirects.len() > MAX_FORMER_ADDRESSES {
            self.redirects.pop_first();
        }
    }
}

impl AddressBook {
    /// Records the current membership. Returns true if a member has moved from one address to another.
    pub(crate) fn update(&self, members: &[Member]) -> bool {
        let mut addresses = self.0.lock();
        let members: BTreeMap<u64, NamedAddress> =
            members.iter().map(|member| (member.node_id, NamedAddress::new(&member.name, &member.addr))).collect();
        if addresses.members == members {
            return false;
        }
        let mut has_moved = false;
        for (id, current) in &members {
            if let Some(former) = addresses.members.remove(id)
                && former.addr != current.addr
            {
                has_moved |= !former.is_unset();
                addresses.redirect(former, &current.addr);
            }
        }
        addresses.members = members;
        addresses.prune_redirects();
        has_moved
    }

    /// Returns the current address of the member `name`, which once had the address `known`. That is `known`
    /// itself unless the member has moved.
    pub(crate) fn current_address(&self, name: &str, known: &str) -> String {
        let known = NamedAddress::new(name, known);
        self.0.lock().redirects.get(&known).cloned().unwrap_or(known.addr)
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
        assert!(!book.update(&[member(2, "b", "b:1")]));
        assert_eq!(book.current_address("b", "b:1"), "b:1");
        assert!(book.update(&[member(2, "b", "b:2")]));
        assert!(!book.update(&[member(2, "b", "b:2")]));
        assert!(book.update(&[member(2, "b", "b:3")]));
        for former in ["b:1", "b:2", "b:3"] {
            assert_eq!(book.current_address("b", former), "b:3");
        }
        assert_eq!(book.current_address("a", "b:1"), "b:1", "another name");
        // The member is back at its first address, and a new disk of its name has the second one.
        assert!(book.update(&[member(2, "b", "b:1"), member(5, "b", "b:2")]));
        assert_eq!(book.current_address("b", "b:1"), "b:1");
        assert_eq!(book.current_address("b", "b:3"), "b:1");
        assert_eq!(book.current_address("b", "b:2"), "b:2");
    }

    #[test]
    fn finds_founders_whose_addresses_were_added_later() {
        let book = AddressBook::default();
        assert!(!book.update(&[member(2, "b", "")]));
        assert_eq!(book.current_address("b", ""), "");
        assert!(!book.update(&[member(2, "b", "b:1")]), "no address has changed");
        assert_eq!(book.current_address("b", ""), "b:1");
    }
}
