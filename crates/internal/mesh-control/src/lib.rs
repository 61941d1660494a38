#![doc = include_str!("../README.md")]

pub mod builder;
pub mod controller;
pub mod host;
pub mod messages;
pub mod process;
pub mod signed;
