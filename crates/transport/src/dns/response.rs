//! Reads the SRV records from a name server's response. This module has no I/O.

use std::io;

use simple_dns::rdata::RData;
use simple_dns::{Packet, PacketFlag, RCODE};

/// One SRV record.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct SrvTarget {
    /// Lower priorities are tried first.
    pub priority: u16,
    /// Among equal priorities, a higher weight is preferred.
    pub weight: u16,
    /// The host name.
    pub host: String,
    /// The port.
    pub port: u16,
}

/// The content of a response.
#[derive(Debug)]
pub(super) enum DnsAnswer {
    Records(Vec<SrvTarget>),
    /// The records did not fit into a datagram.
    Truncated,
}

/// Parses a message. Returns None if it is not the response to the query with this id.
pub(super) fn parse_response(message: &[u8], id: u16) -> io::Result<Option<DnsAnswer>> {
    let Ok(packet) = Packet::parse(message) else {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "its response is not a DNS message",
        ));
    };
    if packet.id() != id || !packet.has_flags(PacketFlag::RESPONSE) {
        return Ok(None);
    }
    if packet.has_flags(PacketFlag::TRUNCATION) {
        return Ok(Some(DnsAnswer::Truncated));
    }
    match packet.rcode() {
        RCODE::NoError | RCODE::NameError => Ok(Some(DnsAnswer::Records(srv_records(&packet)))),
        code => Err(io::Error::other(format!("it returned {code:?}"))),
    }
}

/// The records, sorted by priority and weight. A record with the root as its host means that the service is
/// not available.
fn srv_records(packet: &Packet<'_>) -> Vec<SrvTarget> {
    let record = |record: &simple_dns::ResourceRecord<'_>| match &record.rdata {
        RData::SRV(srv) => Some(SrvTarget {
            priority: srv.priority,
            weight: srv.weight,
            host: srv.target.to_string(),
            port: srv.port,
        }),
        _ => None,
    };
    let mut records: Vec<SrvTarget> = packet.answers.iter().filter_map(record).collect();
    records.retain(|record| !record.host.is_empty());
    records.sort_by(|a, b| {
        let order = |record: &SrvTarget| {
            (
                record.priority,
                u16::MAX - record.weight,
                record.host.clone(),
                record.port,
            )
        };
        order(a).cmp(&order(b))
    });
    records.dedup();
    records
}
