//! Members and alarms.

use pontoon_proto::pb::etcdserverpb::{
    AlarmMember, AlarmResponse, AlarmType, DefragmentResponse, DowngradeResponse, Member, MemberAddResponse,
    MemberListResponse, MemberPromoteResponse, MemberRemoveResponse, MemberUpdateResponse,
    MoveLeaderResponse,
};
use prost::Message;
use serde_json::{Value, json};

use super::{Fields, Printable, comma_lines, json_object_omitempty, json_response, only_header, table};
use crate::terminal::program::Program;

pub fn member_lines(response: &MemberListResponse) -> Vec<u8> {
    comma_lines(member_rows(response))
}

fn member_rows(response: &MemberListResponse) -> Vec<Vec<String>> {
    let row = |member: &Member| {
        let status = if member.name.is_empty() {
            "unstarted"
        } else {
            "started"
        };
        let mut row = vec![
            format!("{:x}", member.id),
            status.to_string(),
            member.name.clone(),
            member.peer_ur_ls.join(","),
            member.client_ur_ls.join(","),
            member.is_learner.to_string(),
        ];
        // The first six columns are etcdctl's, which scripts parse.
        row.extend(member.is_read_replica.then(|| "read replica".to_string()));
        row
    };
    response.members.iter().map(row).collect()
}

fn json_member(member: &Member) -> Value {
    json_object_omitempty(vec![
        ("ID", json!(member.id)),
        ("name", json!(member.name)),
        ("peerURLs", json!(member.peer_ur_ls)),
        ("clientURLs", json!(member.client_ur_ls)),
        ("isLearner", json!(member.is_learner)),
        ("isReadReplica", json!(member.is_read_replica)),
    ])
}

impl Printable for MemberListResponse {
    fn json(&self) -> Value {
        let fields = vec![("members", self.members.iter().map(json_member).collect())];
        json_response(self.header, fields)
    }

    fn fields(&self) -> Option<Fields> {
        let fields = Fields::with_header(self.header.as_ref());
        Some(fields.each(&self.members, |fields, member| {
            let fields = fields
                .value("ID", member.id)
                .text("Name", &member.name)
                .each(&member.peer_ur_ls, |fields, url| fields.text("PeerURL", url))
                .each(&member.client_ur_ls, |fields, url| fields.text("ClientURL", url))
                .value("IsLearner", member.is_learner);
            if member.is_read_replica {
                fields.value("IsReadReplica", true).blank()
            } else {
                fields.blank()
            }
        }))
    }

    fn table(&self) -> Option<String> {
        let mut head = vec!["ID", "Status", "Name", "Peer Addrs", "Client Addrs", "Is Learner"];
        let mut rows = member_rows(self);
        if self.members.iter().any(|member| member.is_read_replica) {
            head.push("Role");
            rows.iter_mut()
                .for_each(|row| row.resize(head.len(), String::new()));
        }
        Some(table(&head, rows))
    }

    fn protobuf(&self) -> Option<Vec<u8>> {
        Some(self.encode_to_vec())
    }
}

/// A member list for `-w json --hex`.
pub struct HexMembers(pub MemberListResponse);

impl Printable for HexMembers {
    fn json(&self) -> Value {
        let hex = |id: u64| format!("{id:x}");
        let header = self.0.header.unwrap_or_default();
        let member = |member: &Member| {
            let id = json!(hex(member.id));
            if !Program::current().is_etcds() {
                let mut fields = json_member(member);
                fields["ID"] = id;
                return fields;
            }
            // etcdctl 3.5 has other fields in this form, and spells one differently.
            let client_urls = Some(&member.client_ur_ls).filter(|urls| !urls.is_empty());
            json!({"ID": id, "name": member.name, "peerURLs": member.peer_ur_ls, "clientURLS": client_urls})
        };
        json!({
            "header": {
                "cluster_id": hex(header.cluster_id),
                "member_id": hex(header.member_id),
                "raft_term": header.raft_term,
            },
            "members": Value::from_iter(self.0.members.iter().map(member)),
        })
    }
}

impl Printable for MemberAddResponse {
    fn json(&self) -> Value {
        let fields = vec![
            ("member", self.member.as_ref().map_or(Value::Null, json_member)),
            ("members", self.members.iter().map(json_member).collect()),
        ];
        json_response(self.header, fields)
    }

    fn protobuf(&self) -> Option<Vec<u8>> {
        Some(self.encode_to_vec())
    }
}

/// Implements [`Printable`] for changes whose response lists the members.
macro_rules! changed_members {
    ($($response:ty),*) => {
        $(
            impl Printable for $response {
                fn json(&self) -> Value {
                    let fields = vec![("members", self.members.iter().map(json_member).collect())];
                    json_response(self.header, fields)
                }
                fn protobuf(&self) -> Option<Vec<u8>> {
                    Some(self.encode_to_vec())
                }
            }
        )*
    };
}
changed_members!(MemberRemoveResponse, MemberUpdateResponse, MemberPromoteResponse);
only_header!(MoveLeaderResponse, DefragmentResponse);

pub fn alarm_name(alarm: &AlarmMember) -> &'static str {
    match alarm.alarm() {
        AlarmType::None => "NONE",
        AlarmType::Nospace => "NOSPACE",
        AlarmType::Corrupt => "CORRUPT",
    }
}

/// One alarm per line. etcdctl also prints the trailing space.
pub fn alarm_lines(response: &AlarmResponse) -> Vec<u8> {
    let line = |alarm: &AlarmMember| format!("memberID:{} alarm:{} \n", alarm.member_id, alarm_name(alarm));
    response.alarms.iter().map(line).collect::<String>().into_bytes()
}

impl Printable for DowngradeResponse {
    fn json(&self) -> Value {
        json_response(self.header, vec![("version", json!(self.version))])
    }
}

impl Printable for AlarmResponse {
    fn json(&self) -> Value {
        let alarm = |alarm: &AlarmMember| {
            json_object_omitempty(vec![
                ("memberID", json!(alarm.member_id)),
                ("alarm", json!(alarm.alarm)),
            ])
        };
        let fields = vec![("alarms", self.alarms.iter().map(alarm).collect())];
        json_response(self.header, fields)
    }

    fn fields(&self) -> Option<Fields> {
        let fields = Fields::with_header(self.header.as_ref());
        Some(fields.each(&self.alarms, |fields, alarm| {
            fields
                .value("MemberID", alarm.member_id)
                .value("AlarmType", alarm_name(alarm))
                .blank()
        }))
    }

    fn protobuf(&self) -> Option<Vec<u8>> {
        Some(self.encode_to_vec())
    }
}
