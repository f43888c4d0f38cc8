//! The fixed revisions that a plan is computed from.

/// The revisions that determine a plan.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Revisions {
    pub target: i64,
    /// The revision at which the current state is read.
    pub now: i64,
    /// Changes after this revision are kept. Equal to `now`, unless `--keep-after` is given.
    pub keep_after: i64,
}
