//! The status and the journal that members serve under `/ui/`. The server writes these types, and the tools
//! read them. This module does no I/O, and imports nothing else from this crate.
//!
//! Field and variant names are a stable JSON format: add to them, but don't rename or remove any. A reader
//! may be older or newer than the member, so it ignores unknown fields, uses defaults for missing ones, and
//! reads unknown events and reasons as `Unknown`.

pub mod event;
pub mod member;
