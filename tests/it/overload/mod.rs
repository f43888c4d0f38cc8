//! Careless clients can neither kill a member nor starve another client.
//!
//! `PONTOON_OVERLOAD_BINARY` selects another binary for the members, such as an optimized one.

mod bystander;
mod call;
mod careless;
mod flood;
mod floods;
mod generator;
mod leases;
mod passwords;
mod site;
mod watches;
