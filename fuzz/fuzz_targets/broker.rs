//! Runs the `broker` target under libFuzzer.

#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| mesh_fuzz::targets::run("broker", bytes));
