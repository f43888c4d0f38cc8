//! The documentation is checked against the code.

mod architecture;
mod manual;
pub mod reference;
