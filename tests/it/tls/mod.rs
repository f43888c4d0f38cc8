//! TLS for clients and between members.

mod admission;
mod command_line;
mod differential;
mod handshakes;
mod legacy_certificates;
mod mutual;
mod per_url;
