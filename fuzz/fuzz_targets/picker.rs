//! libFuzzer target for `bodies/picker.rs`.

#![no_main]

#[path = "../bodies/picker.rs"]
mod body;

libfuzzer_sys::fuzz_target!(|data: &[u8]| body::run(data));
