//! Runs the scripts in `../testscripts/`. See [`pontoon_test::script`] for the format.
//!
//! Options and flags are named after the fields of etcd's requests. Commands run as root unless they have
//! `as=USER` or the flag `system`. The flag `events` also prints the command's watch events.

use pontoon_proto::pb::authpb::{Permission, permission};
use pontoon_proto::pb::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use pontoon_proto::pb::etcdserverpb::range_request::SortTarget;
use pontoon_proto::pb::etcdserverpb::response_op::Response as OpResponse;
use pontoon_proto::pb::etcdserverpb::*;
use pontoon_proto::pb::pontoon::client::ListHistoryRequest;
use pontoon_proto::pb::pontoon::command::auth_change::Change;
use pontoon_proto::pb::pontoon::command::{AuthChange, Authenticate, Header};
use pontoon_test::script::{self, Args, format_event, format_kv, outline};

use super::{Member, *};
use crate::state::auth::Principal;
use crate::state::check_range;

#[test]
fn output_matches_the_scripts() {
    let new = || Runner {
        member: Member::blank(),
        index: 0,
    };
    script::run_all("src/state/testscripts", new, |runner, args| {
        let result = runner.execute(args);
        result.unwrap_or_else(|error| format!("error: {}", error.text()))
    });
}

struct Runner {
    member: Member,
    /// The log index of the last command. All entries are in term 1.
    index: u64,
}

impl Runner {
    fn execute(&mut self, args: &mut Args) -> Result<String, Error> {
        let reader = self.member.state.reader();
        let header = Header {
            user: args.option("as").unwrap_or("root".to_string()),
            auth_revision: args.option("auth_revision").unwrap_or(reader.auth().revision()),
            system: args.flag("system"),
            max_txn_ops: args.option("max_txn_ops").unwrap_or(0),
            time_ms: args.option("time").unwrap_or(0),
            client: args.option("client").unwrap_or_default(),
            ..Header::default()
        };
        let name = args.word();
        match name.as_str() {
            "get" => get(&reader, &header, &parse_range(args)),
            "history" => Ok(history(&reader, &parse_range(args))),
            "revision_at" => {
                let found = reader.revision_at(args.word().parse().unwrap()).unwrap();
                let set_back = match found.clock_set_back_revision {
                    0 => String::new(),
                    revision => format!(" clock_set_back={revision}"),
                };
                Ok(format!(
                    "revision_at: {:?} revision={}{set_back}",
                    found.outcome(),
                    found.revision
                ))
            }
            "user_get" => Ok(format!("roles: {:?}", reader.auth().user(&args.word())?)),
            "leases" => {
                let leases = reader.leases().unwrap().into_iter().map(|lease| lease.id);
                Ok(format!("leases: {:?}", leases.collect::<Vec<_>>()))
            }
            _ => {
                let show_events = args.flag("events");
                let command = Command {
                    header: Some(header),
                    op: Some(parse_op(&name, args)),
                };
                self.apply(&name, &command, show_events)
            }
        }
    }

    fn apply(&mut self, name: &str, command: &Command, show_events: bool) -> Result<String, Error> {
        self.index += 1;
        let position = in_first_term(self.index);
        let outcome = self.member.state.apply(position, command).unwrap();
        self.member.state.publish(Bytes::new());
        let heading = match outcome.response? {
            Response::Put(response) => format_response(OpResponse::ResponsePut(response)),
            Response::DeleteRange(response) => format_response(OpResponse::ResponseDeleteRange(response)),
            Response::Txn(response) => format_response(OpResponse::ResponseTxn(response)),
            Response::Alarm(response) => {
                let alarms = response
                    .alarms
                    .iter()
                    .map(|alarm| (alarm.member_id, alarm.alarm()));
                format!("{name}: {:?}", alarms.collect::<Vec<_>>())
            }
            Response::Authenticated(granted) => format!("{name}: token={}", granted.token),
            _ if matches!(command.op, Some(Op::Auth(_))) => {
                format!(
                    "{name}: auth_revision={}",
                    self.member.state.reader().auth().revision()
                )
            }
            _ => format!("{name}: revision={}", outcome.revision),
        };
        let events = self.member.events(outcome.revision, outcome.change_count);
        let events = events.iter().filter(|_| show_events).map(format_event);
        let leases = outcome.leases.iter().map(|change| format!("{change:?}"));
        Ok(outline(heading, leases.chain(events)))
    }
}

fn history(reader: &Reader, range: &RangeRequest) -> String {
    let request = ListHistoryRequest {
        key: range.key.clone(),
        range_end: range.range_end.clone(),
        ..ListHistoryRequest::default()
    };
    let changes = reader.history(&request).unwrap().changes.into_iter();
    let lines = changes.map(|change| {
        let kv = change.kv.unwrap();
        let kind = if change.deleted { "DELETE" } else { "PUT" };
        let stamp = change.stamp.map_or("no stamp".to_string(), |stamp| {
            format!(
                "time={} {}@{} {:?}",
                stamp.time_ms,
                stamp.user,
                stamp.client,
                stamp.cause()
            )
        });
        format!("{kind} {} mod={} {stamp}", kv.key.escape_ascii(), kv.mod_revision)
    });
    outline("history:".to_string(), lines)
}

/// Validates, authorizes and reads a range, as the KV service does.
fn get(reader: &Reader, header: &Header, request: &RangeRequest) -> Result<String, Error> {
    let principal = Principal {
        user: &header.user,
        revision: header.auth_revision,
        system: header.system,
    };
    check_range(request)?;
    reader.auth().permit_range(&principal, request)?;
    match reader.range(request) {
        Ok(response) => Ok(format_response(OpResponse::ResponseRange(response))),
        Err(ReadError::Refused(error)) => Err(error),
        Err(error) => panic!("{error:?}"),
    }
}

fn parse_op(name: &str, args: &mut Args) -> Op {
    match name {
        "put" => Op::Put(parse_put(args)),
        "delete" => Op::DeleteRange(parse_delete(args)),
        "txn" => Op::Txn(parse_txn(args)),
        "feature_level" => crate::state::feature_level::raise_command(args.word().parse().unwrap()),
        "compact" => compact(args.number()),
        "lease_grant" => Op::LeaseGrant(LeaseGrantRequest {
            id: args.number(),
            ttl: args.option("ttl").unwrap(),
        }),
        "lease_revoke" => Op::LeaseRevoke(LeaseRevokeRequest { id: args.number() }),
        "lease_expire" => Op::LeaseExpire(LeaseExpire {
            id: args.number(),
            term: args.option("term").unwrap(),
            granted_at: args.option("granted_at").unwrap(),
        }),
        "alarm" => Op::Alarm(AlarmRequest {
            action: AlarmAction::from_str_name(&args.word()).unwrap().into(),
            alarm: AlarmType::from_str_name(&args.word()).unwrap().into(),
            member_id: args.option("member").unwrap_or(0),
        }),
        "authenticate" => Op::Authenticate(Authenticate {
            name: args.word(),
            secret: "secret".to_string(),
            ..Authenticate::default()
        }),
        _ => Op::Auth(AuthChange {
            change: Some(parse_auth_change(name, args)),
        }),
    }
}

fn parse_auth_change(name: &str, args: &mut Args) -> Change {
    match name {
        "auth_enable" => Change::Enable(AuthEnableRequest {}),
        "auth_disable" => Change::Disable(AuthDisableRequest {}),
        "user_add" => Change::UserAdd(AuthUserAddRequest {
            name: args.word(),
            hashed_password: "hash".to_string(),
            ..Default::default()
        }),
        "user_delete" => Change::UserDelete(AuthUserDeleteRequest { name: args.word() }),
        "user_change_password" => Change::UserChangePassword(AuthUserChangePasswordRequest {
            name: args.word(),
            hashed_password: "new hash".to_string(),
            ..Default::default()
        }),
        "user_grant_role" => Change::UserGrantRole(AuthUserGrantRoleRequest {
            user: args.word(),
            role: args.word(),
        }),
        "user_revoke_role" => Change::UserRevokeRole(AuthUserRevokeRoleRequest {
            name: args.word(),
            role: args.word(),
        }),
        "role_add" => Change::RoleAdd(AuthRoleAddRequest { name: args.word() }),
        "role_delete" => Change::RoleDelete(AuthRoleDeleteRequest { role: args.word() }),
        "role_grant_permission" => {
            let name = args.word();
            let perm_type = permission::Type::from_str_name(&args.word()).unwrap().into();
            let (key, range_end) = args.key_range();
            let perm = Some(Permission {
                perm_type,
                key,
                range_end,
            });
            Change::RoleGrantPermission(AuthRoleGrantPermissionRequest { name, perm })
        }
        _ => panic!("unknown command {name}"),
    }
}

fn parse_put(args: &mut Args) -> PutRequest {
    PutRequest {
        key: args.word().into(),
        value: args.word().into(),
        lease: args.option("lease").unwrap_or(0),
        prev_kv: args.flag("prev_kv"),
        ignore_value: args.flag("ignore_value"),
        ignore_lease: args.flag("ignore_lease"),
    }
}

fn parse_delete(args: &mut Args) -> DeleteRangeRequest {
    let (key, range_end) = args.key_range();
    DeleteRangeRequest {
        key,
        range_end,
        prev_kv: args.flag("prev_kv"),
    }
}

fn parse_range(args: &mut Args) -> RangeRequest {
    let (key, range_end) = args.key_range();
    let order = args.option("sort_order").unwrap_or("NONE".to_string());
    let target = args.option("sort_target").unwrap_or("KEY".to_string());
    RangeRequest {
        key,
        range_end,
        limit: args.option("limit").unwrap_or(0),
        revision: args.option("revision").unwrap_or(0),
        sort_order: SortOrder::from_str_name(&order).map_or(-1, i32::from),
        sort_target: SortTarget::from_str_name(&target).map_or(-1, i32::from),
        keys_only: args.flag("keys_only"),
        count_only: args.flag("count_only"),
        min_mod_revision: args.option("min_mod_revision").unwrap_or(0),
        max_create_revision: args.option("max_create_revision").unwrap_or(0),
        ..RangeRequest::default()
    }
}

fn parse_txn(args: &mut Args) -> TxnRequest {
    let parse_request = |args: &mut Args| RequestOp {
        request: match args.word().as_str() {
            "get" => Some(Request::RequestRange(parse_range(args))),
            "put" => Some(Request::RequestPut(parse_put(args))),
            "delete" => Some(Request::RequestDeleteRange(parse_delete(args))),
            "txn" => Some(Request::RequestTxn(parse_txn(args))),
            "unset" => None,
            name => panic!("unknown operation {name}"),
        },
    };
    TxnRequest {
        compare: args.list("if", parse_compare),
        success: args.list("then", parse_request),
        failure: args.list("else", parse_request),
    }
}

/// Parses `TARGET KEY [end=END] OPERATOR OPERAND`, such as `version a > 0`.
fn parse_compare(args: &mut Args) -> Compare {
    let target = CompareTarget::from_str_name(&args.word().to_uppercase()).unwrap();
    let (key, range_end) = args.key_range();
    let result = match args.word().as_str() {
        "==" => CompareResult::Equal,
        "!=" => CompareResult::NotEqual,
        ">" => CompareResult::Greater,
        "<" => CompareResult::Less,
        operator => panic!("unknown operator {operator}"),
    };
    let operand = match target {
        CompareTarget::Version => TargetUnion::Version(args.number()),
        CompareTarget::Create => TargetUnion::CreateRevision(args.number()),
        CompareTarget::Mod => TargetUnion::ModRevision(args.number()),
        CompareTarget::Value => TargetUnion::Value(args.word().into()),
        CompareTarget::Lease => TargetUnion::Lease(args.number()),
    };
    Compare {
        result: result.into(),
        target: target.into(),
        key,
        range_end,
        target_union: Some(operand),
    }
}

fn format_response(response: OpResponse) -> String {
    let heading = |name: &str, header: Option<ResponseHeader>| {
        format!("{name}: revision={}", header.unwrap_or_default().revision)
    };
    let prev = |kv| format!("prev {}", format_kv(kv));
    match response {
        OpResponse::ResponsePut(put) => outline(heading("put", put.header), put.prev_kv.iter().map(prev)),
        OpResponse::ResponseDeleteRange(delete) => outline(
            format!("{} deleted={}", heading("delete", delete.header), delete.deleted),
            delete.prev_kvs.iter().map(prev),
        ),
        OpResponse::ResponseRange(range) => {
            let more = if range.more { " more" } else { "" };
            let heading = format!("{} count={}{more}", heading("get", range.header), range.count);
            outline(heading, range.kvs.iter().map(format_kv))
        }
        OpResponse::ResponseTxn(txn) => {
            let heading = format!("{} succeeded={}", heading("txn", txn.header), txn.succeeded);
            let responses = txn.responses.into_iter();
            outline(heading, responses.map(|op| format_response(op.response.unwrap())))
        }
    }
}
