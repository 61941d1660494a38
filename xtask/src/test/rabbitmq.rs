//! Brings the RabbitMQ that tests start: the system's package where that is Debian's, installed without
//! letting it start a broker of its own.

mod policy;

use std::env;
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::Path;
use std::time::Duration;

use crate::debian;
use crate::run::{Failure, Workspace};
use policy::Forbidden;

// The one rule on versions and places stands where the tests look for it.
#[path = "../../../tests/src/servers/rabbit/home.rs"]
mod home;

use home::{Search, VARIABLE};

/// Where the package's own broker would listen, with Erlang's port mapper.
const PORTS: [u16; 3] = [5672, 4369, 25672];

pub(super) fn bring(_: &Workspace) -> Result<(), Failure> {
    if !cfg!(unix) {
        println!("tests on real servers run on Unix only: nothing to bring");
        return Ok(());
    }
    if !debian::can_install() {
        return found().map_err(|told| Failure::new(needs(&told)));
    }
    // Two runs on this machine must not take the policy of each other for the machine's.
    let _held = debian::lock()?;
    policy::heal(Path::new(policy::FOLDER)).map_err(|error| policy_failed(&error))?;
    let Err(told) = found() else {
        return Ok(());
    };
    if env::var_os(VARIABLE).is_some_and(|name| !name.is_empty()) {
        return Err(Failure::new(told));
    }
    install()?;
    found().map_err(|told| Failure::new(needs(&told)))
}

/// Says what is there.
fn found() -> Result<(), String> {
    let home = Search::of_this_process().find()?;
    println!("RabbitMQ {} is there, in {}", home.version, home.folder.display());
    Ok(())
}

fn install() -> Result<(), Failure> {
    let before = listening();
    let forbidden =
        Forbidden::in_folder(Path::new(policy::FOLDER)).map_err(|error| policy_failed(&error))?;
    let installed = debian::install("rabbitmq-server");
    forbidden.lift().map_err(|error| policy_failed(&error))?;
    installed.map_err(|told| Failure::new(needs(&told)))?;
    let started: Vec<_> = listening().into_iter().filter(|port| !before.contains(port)).collect();
    if started.is_empty() {
        println!("installed the system's rabbitmq-server; nothing of it runs");
        return Ok(());
    }
    Err(Failure::new(format!(
        "the package rabbitmq-server started something of its own, at {started:?}, although \
         policy-rc.d said no. Stop it: it may be open to the network."
    )))
}

/// Those of the package's ports where something listens.
fn listening() -> Vec<u16> {
    let reached = |port: &u16| {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, *port));
        TcpStream::connect_timeout(&address, Duration::from_secs(1)).is_ok()
    };
    PORTS.into_iter().filter(reached).collect()
}

fn needs(told: &str) -> String {
    format!(
        "{told}\nInstall RabbitMQ (Debian and Ubuntu: as root this step does it; Fedora: dnf install \
         rabbitmq-server; macOS: brew install rabbitmq), or let {VARIABLE} name the folder of an \
         installation's scripts. No broker needs to run: tests start their own. A package may start \
         one that listens on all interfaces; stop it."
    )
}

fn policy_failed(error: &std::io::Error) -> Failure {
    Failure::new(format!("forbidding packages to start services, with policy-rc.d: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_can_not_have_it_installed_is_told_what_to_do() {
        let told = needs("no RabbitMQ");
        for part in ["no RabbitMQ", "dnf install", "brew install", VARIABLE] {
            assert!(told.contains(part), "{told}");
        }
    }
}
