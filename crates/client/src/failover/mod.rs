//! Keeps calls on an endpoint that can serve them.
//!
//! A crashed member closes its connections, but a paused or partitioned one does not, and no timeout can
//! distinguish it from a slow one. So the client compares endpoints instead. It probes the current endpoint
//! with a linearizable read, and if the response is late, it probes the others too. The first to succeed
//! becomes the current endpoint, and the connection to the previous one is *retired*.
//!
//! Retiring cancels nothing. A waiting read is sent again on the new connection, and the first response
//! wins. A write keeps waiting for its only response. A wrong suspicion therefore costs work, but fails no
//! call.
//!
//! HTTP/2 pings cannot replace the probes: a partitioned member responds to them, and etcd disconnects a
//! client that pings more often than every five seconds. A client with one endpoint sends no probes.
//!
//! | module | purpose |
//! |---|---|
//! | [`dispatch`] | sends a call, and repeats it if that is safe |
//! | [`deadline`] | the time limit of a call |
//! | [`failure`] | classifies the error of an attempt |
//! | [`target`] | the endpoints, which can change, and the required cluster |
//! | [`router`] | owns the current connection, and decides when to check it |
//! | [`search`] | connects to endpoints and probes them |
//! | [`choice`] | selects an endpoint from the results |
//! | [`connection`], [`activity`] | one connection, and the time at which it last received data |

mod activity;
mod choice;
mod connection;
mod deadline;
mod dispatch;
mod failure;
mod router;
mod search;
mod target;

pub(crate) use self::connection::{Connection, require_leader, stub};
pub(crate) use self::deadline::{Deadline, Scope};
pub(crate) use self::dispatch::Retry;
pub(crate) use self::failure::Failure;
pub(crate) use self::router::Router;
