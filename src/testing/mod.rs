//! Test hooks that any module may use. They compile to nothing outside tests.

#[cfg(test)]
pub mod fuzz;
pub mod injected_bugs;
#[cfg(test)]
pub mod script;
