//! Configuration and monitoring of a member.

mod changes_view;
mod diagnostics;
mod file_permissions;
mod key_browser;
mod logging;
mod metrics;
mod page;
mod page_driver;
mod scenarios;
mod settings;
mod signals;
mod slow_requests;
#[cfg(feature = "otlp")]
mod traces;
mod undo;
