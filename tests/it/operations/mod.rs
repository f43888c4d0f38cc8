//! Configuration and monitoring of a member.

mod key_browser;
mod metrics;
mod page;
mod settings;
mod slow_requests;
#[cfg(feature = "otlp")]
mod traces;
