//! The documentation is checked against the code.

mod architecture;
mod examples;
mod manual;
pub mod reference;
