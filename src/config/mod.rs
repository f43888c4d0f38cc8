//! The settings of a member: flags, environment variables, a file, and their validation.
//!
//! Each setting has a row in the table of [`settings`]. Its value comes from the first of these sources that
//! has one:
//!
//! 1. the flag `--name`;
//! 2. the environment, `PONTOON_NAME` before `ETCD_NAME`;
//! 3. the file of `--config-file` (TOML, YAML or JSON);
//! 4. the default.
//!
//! In etcd, a configuration file disables flags and environment variables. Here it does that only in etcd's
//! [`Dialect`], so a container can set a member's name while all members share one file. The source of each value
//! is kept for `--print-config` and for error messages.
//!
//! [`settings`] holds the table, [`file`](mod@file) reads the configuration file, [`sources`] collects the
//! values and their [`origin`], [`data_dir`] chooses among directories, and [`kind`] parses the values by type.
//! [`checks`], [`tls`], [`kubernetes`], [`logging`] and [`traces`]
//! validate them, and [`server_config`] holds the result.

mod checks;
mod data_dir;
mod etcd_version;
mod feature_gates;
mod file;
mod founding_wait;
mod kind;
mod kubernetes;
mod logging;
mod origin;
mod password_file;
mod server_config;
mod settings;
mod sources;
#[cfg(test)]
mod tests;
mod tls;
mod traces;

pub use self::checks::{initial_cluster_text, parse_initial_cluster, parse_initial_cluster_text};
pub use self::etcd_version::EtcdVersion;
pub use self::kubernetes::{StatefulSets, pod_ordinal};
pub use self::logging::{LogFormat, LogOutput, Logging, Rotation};
pub use self::origin::Dialect;
pub use self::password_file::read_password;
pub use self::server_config::{
    ArchiveSource, Config, Connections, Discovery, HttpOptions, OnDivergence, Retention, Tls,
};
pub use self::settings::{SETTINGS, Setting, Support, arguments, spellings};
pub use self::sources::{Values, unknown_variables};
pub use self::traces::Tracing;
