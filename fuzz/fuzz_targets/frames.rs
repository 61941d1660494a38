//! Runs the `frames` target under libFuzzer.

#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| mesh_fuzz::targets::run("frames", bytes));
