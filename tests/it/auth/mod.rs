//! Authentication and authorization.

mod jwt;
mod noninterference;
mod permissions;
mod rbac;
mod root_password;
mod user_keys;
