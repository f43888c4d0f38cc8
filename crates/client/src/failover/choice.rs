//! Selects an endpoint from the results of probes. This module has no I/O and no clock.
//!
//! The first endpoint whose probe succeeds wins. If none does, the client still needs a connection: a member
//! without a quorum serves status requests and serializable reads, and a silent member may only be slow.

use std::time::Duration;

/// How long to wait for outstanding probes before settling for a member that cannot serve.
const UNAVAILABLE_AFTER: Duration = Duration::from_secs(1);
/// How long to wait before settling for a silent member. It may be a paused leader, so this is longer than
/// the others need for an election.
const SILENT_AFTER: Duration = Duration::from_secs(3);

/// The state of an endpoint during a search.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Health {
    Untried,
    Dialing,
    /// Connected, but the probe has no response yet.
    Silent,
    Serving,
    /// The member rejected the probe, for example because it has no leader.
    Unavailable,
    Unreachable,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Choice {
    Use(usize),
    Try(usize),
    Wait,
    Fail,
}

/// A search in progress.
pub(super) struct Progress<'a> {
    /// The endpoints, in the order in which they are tried.
    pub endpoints: &'a [Health],
    pub elapsed: Duration,
    /// Whether the endpoint that was tried last has used up its head start.
    pub is_overdue: bool,
    /// Whether the client has never been connected.
    pub is_first_search: bool,
}

pub(super) fn choose(progress: &Progress<'_>) -> Choice {
    use Health::*;

    let endpoints = progress.endpoints;
    let first = |wanted: &[Health]| endpoints.iter().position(|health| wanted.contains(health));
    if let Some(serving) = first(&[Serving]) {
        return Choice::Use(serving);
    }
    if let Some(next) = first(&[Untried])
        && (progress.is_overdue || !matches!(endpoints[..next], [.., Dialing | Silent]))
    {
        return Choice::Try(next);
    }
    // Later searches keep to the order. Otherwise, a call could spend all its attempts on members that
    // reject it quickly, and never reach a slow one that would serve it.
    let responsive = first(&[Unavailable]).filter(|_| progress.is_first_search);
    let is_complete = first(&[Untried, Dialing, Silent]).is_none();
    let delay = |at: usize| match endpoints[at] {
        Silent => SILENT_AFTER,
        _ => UNAVAILABLE_AFTER,
    };
    match responsive.or(first(&[Unavailable, Silent])) {
        Some(fallback) if is_complete || progress.elapsed >= delay(fallback) => Choice::Use(fallback),
        None if is_complete => Choice::Fail,
        _ => Choice::Wait,
    }
}

#[cfg(test)]
mod tests {
    use super::Choice::*;
    use super::Health::*;
    use super::*;

    fn after(millis: u64, endpoints: &[Health]) -> Progress<'_> {
        Progress {
            endpoints,
            elapsed: Duration::from_millis(millis),
            is_overdue: millis > 0,
            is_first_search: false,
        }
    }

    #[test]
    fn next_endpoint_is_tried_after_a_failure_or_a_head_start() {
        assert_eq!(choose(&after(0, &[Untried, Untried])), Try(0));
        assert_eq!(choose(&after(0, &[Silent, Untried])), Wait);
        assert_eq!(choose(&after(300, &[Silent, Untried])), Try(1));
        assert_eq!(choose(&after(0, &[Unreachable, Untried])), Try(1));
        assert_eq!(choose(&after(0, &[Unavailable, Untried])), Try(1));
        assert_eq!(choose(&after(300, &[Silent, Serving, Untried])), Use(1));
    }

    #[test]
    fn search_fails_only_if_every_endpoint_is_unreachable() {
        assert_eq!(choose(&after(0, &[Unreachable, Unreachable])), Fail);
        assert_eq!(choose(&after(9000, &[Unreachable, Dialing])), Wait);
        assert_eq!(choose(&after(0, &[Unreachable, Unavailable])), Use(1));
        assert_eq!(choose(&after(2000, &[Silent, Unavailable])), Wait);
        assert_eq!(choose(&after(3000, &[Silent, Unavailable])), Use(0));
    }

    #[test]
    fn first_search_prefers_a_member_that_responds() {
        let progress = Progress {
            is_first_search: true,
            ..after(1000, &[Silent, Unavailable])
        };
        assert_eq!(choose(&progress), Use(1));
    }
}
