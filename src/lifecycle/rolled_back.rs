//! The errors of a member that stops after a rollback ([`crate::raft::recovery::rollback`]).
//!
//! The member has not seen a healthy majority that has its data, so no error advises deleting anything.

use anyhow::anyhow;
use pontoon_proto::message;

use crate::config::Config;
use crate::raft::recovery::rollback::{Rollback, Side};
use crate::raft::replica::Replica;

const REJOIN: &str = "If the other members have a quorum, move the directory aside and start this member \
                      again: it rejoins under a new id. Otherwise keep the directory, and see `pontoon \
                      recover --help`. To roll back a whole cluster, stop all members before you restore \
                      any of them";

/// The error of the run that detects the rollback.
pub(super) fn detected(config: &Config, replica: &Replica, rollback: &Rollback) -> anyhow::Error {
    let members = replica.reader().members();
    let describe = |id: &u64| match members.iter().find(|member| member.id == *id) {
        Some(member) => format!("{} ({id:x})", member.name),
        None => format!("member {id:x}"),
    };
    let witnesses = Vec::from_iter(rollback.witnesses.iter().map(describe)).join(" and ");
    let evidence = &rollback.evidence;
    let dir = config.data_dir.display();
    match rollback.side {
        _ if config.stateful_sets.is_some() => anyhow!(
            "this pod's volume and the voters' volumes are copies from different times: according to \
             {witnesses}, {evidence}. When the pod restarts, it sets this data aside and rejoins"
        ),
        Side::Own => anyhow!(message::rolled_back(dir, witnesses, evidence, REJOIN)),
        Side::Voters => anyhow!(message::voters_rolled_back(dir, witnesses, evidence)),
    }
}

/// The error of every later start. The directory records only that there was a rollback.
pub(super) fn marked(config: &Config) -> anyhow::Error {
    anyhow!(message::marked_rolled_back(config.data_dir.display(), REJOIN))
}
