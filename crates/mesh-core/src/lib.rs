#![doc = include_str!("../README.md")]

pub mod binding;
#[doc(hidden)]
pub mod catalog;
pub mod credential;
#[doc(hidden)]
pub mod cutover;
pub mod dead_letter;
#[doc(hidden)]
pub mod declaration;
pub mod event;
pub mod guard;
pub mod identity;
pub mod index;
pub mod json;
pub mod manifest;
pub mod message;
pub mod mx;
pub mod name;
mod percent;
pub mod permissions;
pub mod port;
pub mod provision;
pub mod store;
pub mod subject;
#[doc(hidden)]
pub mod text;
pub mod time;
pub mod tool;
pub mod topology;
