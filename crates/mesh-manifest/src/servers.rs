//! The `[[bus.servers]]` tables of a mesh file.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use mesh_core::credential::ServerAddress;
use mesh_core::name::InstanceName;
use serde::{Deserialize, Serialize};

use super::bus::{ConfigText, parse_loopback};
use super::field::{Field, expect_unique, strings_at_key};
use super::{Bus, DiagnosticKind};

/// One of the three servers of a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ClusterMember {
    /// The server name.
    pub name: InstanceName,
    /// The address for clients.
    pub client: ServerAddress,
    /// The address for routes from the other members.
    pub route: ServerAddress,
    /// The address of the supervisor's admin endpoint. Default: the route's port plus one.
    pub admin: ServerAddress,
    /// The HTTP monitoring address, on the member's loopback interface. Default: [`Bus::monitor`].
    pub monitor: SocketAddr,
}

impl ClusterMember {
    /// Returns the local address to bind: a literal IP address, or all interfaces for a host name.
    #[must_use]
    pub fn bind_address(address: &ServerAddress) -> SocketAddr {
        (address.host.address().unwrap_or(Ipv4Addr::UNSPECIFIED.into()), address.port).into()
    }
}

/// Applies the `servers` of the `[bus]` table to `bus`.
pub(super) fn read_servers(table: &Field<'_>, bus: &mut Bus) {
    let list = table.get("servers");
    let servers = list.tables(&["name", "client"], &["route", "admin", "monitor"]);
    let replaced_keys: &[&str] = match servers.as_slice() {
        [] => return,
        [server] => {
            read_single_server(server, bus);
            &["name", "listen", "advertise"]
        }
        [_, _, _] => {
            read_cluster(&servers, bus);
            &["listen", "advertise"]
        }
        _ => return list.error(DiagnosticKind::ServerCount(servers.len())),
    };
    for field in replaced_keys.iter().map(|key| table.get(key)).filter(|it| it.value.is_some()) {
        field.error(DiagnosticKind::SetByServers);
    }
}

fn read_single_server(server: &Field<'_>, bus: &mut Bus) {
    if let Some(name) = server.get("name").parse::<InstanceName>() {
        bus.name = ConfigText::from_checked(name.as_str());
    }
    if let Some(client) = server.get("client").convert(parse_address) {
        set_client_address(bus, &client);
    }
    bus.monitor = server.get("monitor").convert(parse_loopback).unwrap_or(bus.monitor);
    for key in ["route", "admin"] {
        server.get(key).convert(parse_address);
    }
}

fn set_client_address(bus: &mut Bus, client: &ServerAddress) {
    bus.listen = ClusterMember::bind_address(client);
    bus.advertise = Some(client.host.clone());
}

fn read_cluster(servers: &[Field<'_>], bus: &mut Bus) {
    expect_unique(strings_at_key(servers, "name"));
    let mut used: Vec<(ServerAddress, String)> = Vec::new();
    for server in servers {
        let Some(member) = read_member(server, bus.monitor) else { continue };
        for (key, address) in listeners(&member) {
            let field = server.get(key);
            if let Some((_, earlier)) = used.iter().find(|(other, _)| *other == address) {
                field.error(DiagnosticKind::SameAddress(earlier.clone()));
            }
            used.push((address, field.path));
        }
        if bus.servers.is_empty() {
            set_client_address(bus, &member.client);
        }
        bus.servers.push(member);
    }
}

fn read_member(server: &Field<'_>, default_monitor: SocketAddr) -> Option<ClusterMember> {
    let name = server.get("name").parse();
    let [client, route, admin] =
        ["client", "route", "admin"].map(|key| server.get(key).convert(parse_address));
    let monitor = server.get("monitor").convert(parse_loopback).unwrap_or(default_monitor);
    if server.get("route").value.is_none() {
        server.get("route").error(DiagnosticKind::MissingKey("route".to_owned()));
    }
    let route = route?;
    // After the highest port, the default collides with the route, which is reported.
    let admin = admin
        .unwrap_or_else(|| ServerAddress { port: route.port.saturating_add(1), ..route.clone() });
    Some(ClusterMember { name: name?, client: client?, route, admin, monitor })
}

/// Returns a member's addresses by key. Members with the same route host, or with routes on
/// loopback, share a machine and therefore its monitoring ports.
fn listeners(member: &ClusterMember) -> [(&'static str, ServerAddress); 4] {
    let host = match member.route.host.address() {
        Some(IpAddr::V4(address)) if address.is_loopback() => Ipv4Addr::LOCALHOST.into(),
        _ => member.route.host.clone(),
    };
    [
        ("client", member.client.clone()),
        ("route", member.route.clone()),
        ("admin", member.admin.clone()),
        ("monitor", ServerAddress { host, port: member.monitor.port() }),
    ]
}

fn parse_address(text: &str) -> Result<ServerAddress, DiagnosticKind> {
    let is_reachable =
        |address: &ServerAddress| !address.host.address().is_some_and(|ip| ip.is_unspecified());
    let address = text.parse().ok().filter(is_reachable);
    address.ok_or_else(|| DiagnosticKind::ServerAddress(text.to_owned()))
}
