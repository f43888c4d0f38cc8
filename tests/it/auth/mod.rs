//! Authentication and authorization.

mod jwt;
mod noninterference;
mod permissions;
mod rbac;
mod user_keys;
