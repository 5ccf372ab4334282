//! Sets options of mimalloc. It is a crate of its own, so that the server can forbid unsafe code.

use libmimalloc_sys::{
    mi_option_arena_purge_immediate_size, mi_option_purge_delay, mi_option_set_default, mi_option_t,
};
use std::ffi::c_long;

/// Time before freed memory is returned to the system. With the default of one second, the buffers that a snapshot has
/// freed add up to several times its working set.
const PURGE_DELAY_MS: c_long = 10;
/// Size from which a freed buffer is returned to the system at once. The default is 32 MiB.
const LARGE_BUFFER_KIB: c_long = 1_024;

/// Makes the allocator return freed memory promptly, unless the environment sets `MIMALLOC_PURGE_DELAY`.
pub fn shorten_purge_delay() {
    set_default(mi_option_purge_delay, PURGE_DELAY_MS);
}

/// Makes the allocator return large buffers when they are freed. Otherwise it returns them only during later work, and a
/// sidecar keeps the buffer of its state file for minutes.
pub fn purge_large_buffers_at_once() {
    set_default(mi_option_arena_purge_immediate_size, LARGE_BUFFER_KIB);
}

/// Does nothing once the process has a second thread, or if `/proc` is unreadable.
#[expect(unsafe_code, reason = "the allocator has only a C interface for its options")]
fn set_default(option: mi_option_t, value: c_long) {
    let is_only_thread = std::fs::read_dir("/proc/self/task").is_ok_and(|threads| threads.count() == 1);
    if is_only_thread {
        // SAFETY: the call stores an integer in the allocator's table of options, which no other thread can be reading.
        unsafe { mi_option_set_default(option, value) }
    }
}
