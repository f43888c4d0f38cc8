//! Authentication and authorization.

mod audit;
mod concurrent_changes;
mod http_credentials;
mod jwt;
mod noninterference;
mod permissions;
mod rbac;
mod root_password;
mod secure_cluster;
pub mod tokens;
mod user_keys;
