//! Building blocks for client commands: arguments, the cluster connection, output formats and exit codes.
//!
//! Code belongs here if both etcdctl's subcommands ([`crate::commands`]) and the cluster tools
//! ([`crate::tools`]) need it. It uses the client, and depends on neither of those modules.
//!
//! Data goes to stdout, everything else to stderr.

pub(crate) mod args;
mod client_urls;
pub mod context;
pub mod error;
pub mod format;
pub mod global_options;
pub mod go_flags;
pub(crate) mod health;
pub mod log_fields;
pub mod output;
pub(crate) mod password;
pub(crate) mod private_file;
pub(crate) mod profile;
pub mod program;
pub(crate) mod progress;
pub(crate) mod requests;
pub(crate) mod shell_quote;
pub mod shown;
pub(crate) mod signals;
pub mod time;
