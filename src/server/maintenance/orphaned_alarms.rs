//! Clears the NOSPACE alarms of removed members.
//!
//! A member clears its own alarm, which a removed member no longer can. If the data still does not fit, the
//! remaining members raise their own. CORRUPT always needs an operator.

use std::time::Duration;

use pontoon_proto::pb::etcdserverpb::alarm_request::AlarmAction;
use pontoon_proto::pb::etcdserverpb::{AlarmRequest, AlarmType};
use pontoon_proto::pb::pontoon::command::command::Op;

use crate::journal::Event;
use crate::server::Server;
use crate::tasks::tick;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Acts while this member is the leader. Runs until it is aborted.
pub async fn clear(server: Server) {
    loop {
        tick::wait(CHECK_INTERVAL).await;
        if !server.replica().is_leader() {
            continue;
        }
        for alarm in server.reader().alarms() {
            let member_id = alarm.member_id;
            if alarm.alarm() != AlarmType::Nospace || !server.reader().is_removed(member_id) {
                continue;
            }
            let request = AlarmRequest {
                action: AlarmAction::Deactivate.into(),
                member_id,
                alarm: alarm.alarm,
            };
            match server.propose(Op::Alarm(request)).await {
                Ok(_) => server.journal().record(Event::Space {
                    what: format!("cleared the NOSPACE alarm of removed member {member_id:x}"),
                }),
                Err(error) => tracing::warn!(%error, "cannot clear the alarm of a removed member yet"),
            }
        }
    }
}
