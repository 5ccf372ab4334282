//! libFuzzer target for `bodies/pages.rs`.

#![no_main]

#[path = "../bodies/pages.rs"]
mod body;

libfuzzer_sys::fuzz_target!(|data: &[u8]| body::run(data));
