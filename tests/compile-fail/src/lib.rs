//! Compile-fail tests. Each program in `tests/cases` has a `.stderr` file with the expected error.
