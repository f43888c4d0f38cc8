//! Careless clients can neither kill a member nor starve another client, and the limits that ensure this never
//! hurt an ordinary client.

mod accounting;
mod bystander;
mod call;
mod careless;
mod catch_up;
pub mod connection;
pub mod dataset;
mod flood;
mod floods;
mod generator;
mod leases;
mod list;
mod ordinary;
mod passwords;
mod pipelined;
mod site;
mod slow_uploads;
mod smallest;
pub mod sort;
mod streaming;
mod watches;
