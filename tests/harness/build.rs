//! Compiles the library of `src/shim.rs` with the C compiler that Rust links with.

use std::process::Command;

fn main() {
    println!("cargo::rerun-if-changed=src/shim.c");
    let library = format!("{}/libprefixd_shim.so", std::env::var("OUT_DIR").expect("Cargo sets OUT_DIR"));
    let mut command = Command::new("cc");
    // Some distributions fortify by default, and their headers then define the functions that the library replaces.
    command.args(["-std=gnu23", "-shared", "-fPIC", "-O2", "-Wall", "-U_FORTIFY_SOURCE", "-o", &library, "src/shim.c"]);
    let status = command.args(["-ldl", "-lpthread"]).status().expect("the C compiler cc runs");
    assert!(status.success(), "shim.c doesn't compile");
}
