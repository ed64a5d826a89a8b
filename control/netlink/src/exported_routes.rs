//! Adds a route to a dedicated routing table for each address that this node announces, so that a
//! BGP speaker can import the routes.
//!
//! No policy rule refers to that table, so it does not affect forwarding. The routes are blackholes
//! in case such a rule is added: the addresses are DNATed before routing and exist nowhere else.

use std::collections::BTreeSet;
use std::net::IpAddr;

use rtnetlink::packet_core::{NLM_F_ACK, NLM_F_CREATE, NLM_F_REPLACE};
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::packet_route::route::{
    RouteAttribute, RouteHeader, RouteMessage, RouteProtocol, RouteType,
};

use crate::entries::{PROTOCOL, is_gone};
use crate::routes::{host_route, ip};
use crate::{Kernel, KernelError};

/// A routing table ID and an address exported in that table.
type ExportedRoute = (u32, IpAddr);

impl Kernel {
    /// Exports `addresses` to a BGP speaker by keeping one blackhole host route for each address in
    /// routing table `table`. All other routes that Viaduct has exported are deleted. If `table` is
    /// `None`, all exported routes are deleted. Returns the number of routes added or deleted.
    ///
    /// # Errors
    ///
    /// If a netlink request fails. When the kernel rejects one route, the remaining changes are
    /// still applied.
    pub async fn export_routes(
        &self,
        table: Option<u32>,
        addresses: &BTreeSet<IpAddr>,
    ) -> Result<usize, KernelError> {
        let wanted = table.into_iter();
        let wanted = wanted.flat_map(|table| addresses.iter().map(move |it| (table, *it)));
        let wanted: BTreeSet<ExportedRoute> = wanted.collect();
        let routes = self.marked_routes().await?;
        let published: BTreeSet<_> = routes.iter().filter_map(parse_exported_route).collect();
        let mut refused = None;
        for route in published.difference(&wanted) {
            let what = format!("remove the route to {} from table {}", route.1, route.0);
            let message = RouteNetlinkMessage::DelRoute(message(*route));
            match self.request(&what, message, NLM_F_ACK).await {
                Err(error) if !error.errno().is_some_and(is_gone) => refused = Some(error),
                _ => {}
            }
        }
        for route in wanted.difference(&published) {
            let what = format!("add a route to {} to table {}", route.1, route.0);
            let message = RouteNetlinkMessage::NewRoute(message(*route));
            let flags = NLM_F_CREATE | NLM_F_REPLACE | NLM_F_ACK;
            refused = self.request(&what, message, flags).await.err().or(refused);
        }
        match refused {
            Some(error) => Err(error),
            None => Ok(published.symmetric_difference(&wanted).count()),
        }
    }
}

fn parse_exported_route(message: &RouteMessage) -> Option<ExportedRoute> {
    let header = &message.header;
    let (mut table, mut address) = (u32::from(header.table), None);
    for attribute in &message.attributes {
        match attribute {
            RouteAttribute::Table(number) => table = *number,
            RouteAttribute::Destination(destination) => address = ip(destination),
            _ => {}
        }
    }
    let ours = header.protocol == RouteProtocol::Other(PROTOCOL)
        && header.kind == RouteType::BlackHole
        && table != u32::from(RouteHeader::RT_TABLE_MAIN);
    Some((table, address?)).filter(|_| ours)
}

fn message((table, address): ExportedRoute) -> RouteMessage {
    let mut message = host_route(address);
    message.header.protocol = RouteProtocol::Other(PROTOCOL);
    message.header.kind = RouteType::BlackHole;
    message.attributes.push(RouteAttribute::Table(table));
    message
}
