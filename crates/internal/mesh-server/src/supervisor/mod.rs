//! Runs a nats-server and reloads it when its composed configuration changes.
//!
//! The composer and the supervisor communicate only through files in a [`BusDir`], so they can run
//! as different users, in different containers, or at different times.
//!
//! The [`Supervisor`] polls the composed file and compares its content. It therefore does not matter
//! whether the file is written in place, renamed, swapped through symbolic links, or replaced with
//! its directory. For each new version, the supervisor:
//!
//! 1. parses it and rejects settings that are valid but unsafe;
//! 2. runs `nats-server -t` on a copy and checks that both parsers computed the same digest;
//! 3. leaves it unapplied if it changes a setting that needs a restart;
//! 4. installs it as `running.conf`, the only file that the server reads, and sends `SIGHUP`;
//! 5. waits until the monitoring port reports the new digest, or restores the previous file;
//! 6. writes a [`ReloadReport`] to `reload.json`.
//!
//! `running.conf` names a [copy](crate::dir::BusDir::certificate_file) of the configured
//! certificate and key.
//!
//! In the directory of a [cluster](crate::cluster) member, the supervisor also serves the admin
//! endpoint through which these files arrive.
//!
//! [`BusDir`]: crate::dir::BusDir
//! [`ReloadReport`]: crate::dir::ReloadReport

mod lint;
mod memory;
mod process;
mod run;
mod server;
mod staging;

pub use process::ExitStatus;
pub use run::{Command, Event, Settings, Shutdown, StartError, Supervisor};
pub use server::{LogSink, Program, ProgramError};
pub use staging::Staging;
