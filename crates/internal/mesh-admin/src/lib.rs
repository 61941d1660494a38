#![doc = include_str!("../README.md")]

pub mod dead_letters;
pub mod genesis;
pub mod maintenance;
pub mod standalone;
