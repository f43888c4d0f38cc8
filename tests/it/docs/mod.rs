//! The documentation is checked against the code.

mod alerts;
mod architecture;
mod examples;
mod manual;
pub mod pages;
pub mod reference;
