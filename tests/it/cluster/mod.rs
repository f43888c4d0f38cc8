//! Bootstrap, membership changes and replication.

pub mod catch_up;
mod discovery;
mod isolation;
mod learner;
mod membership;
mod recovery;
mod upgrade;
