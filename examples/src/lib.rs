//! This library is empty. The example programs are in `examples/`.
