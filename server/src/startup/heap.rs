//! Keeps the heap in small pages, and lets the index have huge pages.
//!
//! If transparent huge pages are set to `always`, the kernel fills the ranges that the allocator has released with zeroed
//! pages again, to form huge pages. Over hours, these pages can take more memory than the heap itself. The index isn't on
//! the heap, and keeps its huge pages.

use anyhow::{Context, Result};
use procfs::process::Process;

/// Disables transparent huge pages in the allocator's first mapping, which has 1 GiB, and allows them in the rest of the
/// process, for which the allocator has disabled them. A larger heap continues in mappings that follow the kernel's
/// setting. With `MIMALLOC_ALLOW_THP`, that variable decides for the rest of the process.
///
/// # Errors
/// Fails if `/proc` is unreadable, or if the kernel has no transparent huge pages.
pub fn allow_huge_pages_outside() -> Result<()> {
    let allocation = Box::new(0_u8);
    let address = std::ptr::from_ref(&*allocation).addr();
    let mappings = Process::myself()?.maps()?;
    let mut ranges = mappings.iter().map(|mapping| mapping.address.0 as usize..mapping.address.1 as usize);
    let heap = ranges.find(|range| range.contains(&address)).context("no mapping contains the heap")?;
    prefixd_index::disable_huge_pages_in(heap)?;
    if std::env::var_os("MIMALLOC_ALLOW_THP").is_none() {
        rustix::thread::disable_transparent_huge_pages(false)?;
    }
    Ok(())
}
