//! Authentication and authorization.

mod concurrent_changes;
mod jwt;
mod noninterference;
mod permissions;
mod rbac;
mod root_password;
mod user_keys;
