//! libFuzzer target for `bodies/responses.rs`.

#![no_main]

#[path = "../bodies/responses.rs"]
mod body;

libfuzzer_sys::fuzz_target!(|data: &[u8]| body::run(data));
