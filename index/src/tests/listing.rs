//! Tests the filters and the page size of listings, and keys that move during a listing. That pages and changes add up
//! to the index is tested in `random_commands`.

use crate::command::{Batch, Command, StampedCommand};
use crate::delta::Delta;
use crate::tests::script::{self, Words};
use crate::{EntryFilter, Index, Listing, ListingPage};
use std::collections::BTreeSet;

/// Applies a report in the syntax of testdata/cases.
fn report(index: &mut Index, line: &str) {
    let at = index.applied_index() + 1;
    let update = script::update(&mut Words::of(line), 0);
    let batch = Batch { session: 1, sequence: at, deltas: vec![Delta::Update(update)] };
    index.apply(at, &StampedCommand { stamp_us: 1_000 + at, command: Command::Deltas(vec![batch]) });
}

/// Entries of a page as `replica:hash`.
fn names(page: &ListingPage) -> Vec<String> {
    page.entries().iter().map(|entry| format!("{}:{}", entry.replica, String::from_utf8_lossy(entry.hash))).collect()
}

/// Reads a first page that is as short as possible.
fn first_page(index: &Index) -> ListingPage {
    index.list(Listing::new(EntryFilter::default()), 1)
}

/// Returns the distinct entries of a page and of the rest of its listing, sorted.
fn finish(index: &Index, mut page: ListingPage) -> String {
    let mut listed = BTreeSet::from_iter(names(&page));
    while let Some(rest) = page.rest.take() {
        page = index.list(rest, 1);
        listed.extend(names(&page));
    }
    Vec::from_iter(listed).join(" ")
}

#[test]
fn lists_only_what_the_filter_matches() {
    let mut index = Index::new(1);
    for line in ["r ~a", "s ~a", "r model=n ~b", "r tenant=u ~c"] {
        report(&mut index, line);
    }
    for (tenant, model, replica, expected) in [
        ("", "", "", "r:a r:b r:c s:a"),
        ("t", "", "", "r:a r:b s:a"),
        ("t", "n", "", "r:b"),
        ("", "m", "r", "r:a r:c"),
        ("nobody", "", "", ""),
    ] {
        let filter = EntryFilter::from_request(tenant.into(), model.into(), replica.into());
        assert_eq!(finish(&index, index.list(Listing::new(filter), 1)), expected);
    }
}

#[test]
fn a_page_ends_early_if_the_filter_matches_nothing() {
    let mut index = Index::new(1);
    for number in 0..100 {
        report(&mut index, &format!("r ~h{number},i{number}@adapter{number}"));
    }
    let filter = EntryFilter { tenant: Some("nobody".into()), ..EntryFilter::default() };
    assert!(index.list(Listing::new(filter), 1).rest.is_some());
}

#[test]
fn follows_the_split_of_a_partly_listed_slab() {
    let mut index = Index::new(1);
    report(&mut index, "r ~a,b");
    report(&mut index, "s ~a,b");
    let page = first_page(&index);
    assert_eq!(names(&page), ["r:a", "r:b"]);
    assert_eq!(index.store.split(0), Some(1));
    assert_eq!(finish(&index, page), "r:a r:b s:a s:b");
}

/// Three moves are retained, and thirty are not.
#[test]
fn follows_merges_into_a_listed_slab() {
    for blocks in [4, 31] {
        let mut index = Index::new(1);
        let hashes: Vec<String> = (10..10 + blocks).map(|number| format!("h{number}")).collect();
        // Equal token counts don't continue a chain, so each block gets a slab.
        for hash in &hashes {
            report(&mut index, &format!("r {hash}:64"));
        }
        assert_eq!(index.store.slab_end(), blocks);
        let page = first_page(&index);
        assert_eq!(names(&page), ["r:h10"]);
        report(&mut index, &format!("r ~{}", hashes.join(",")));
        assert_eq!(index.store.slab_end(), 1);
        assert_eq!(finish(&index, page), format!("r:{}", hashes.join(" r:")));
    }
}
