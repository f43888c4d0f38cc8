//! Users, roles, permissions.

use pontoon_proto::pb::authpb::Permission;
use pontoon_proto::pb::authpb::permission::Type;
use pontoon_proto::pb::etcdserverpb::*;
use pontoon_proto::prefix_end;
use prost::Message;
use serde_json::{Value, json};

use super::{Fields, Printable, base64, json_object_omitempty, json_response, only_header, quote_all};

only_header!(
    AuthUserAddResponse,
    AuthUserDeleteResponse,
    AuthUserChangePasswordResponse,
    AuthUserGrantRoleResponse,
    AuthUserRevokeRoleResponse,
    AuthRoleAddResponse,
    AuthRoleDeleteResponse,
    AuthRoleGrantPermissionResponse,
    AuthRoleRevokePermissionResponse,
);

pub fn range_name(key: &[u8], range_end: &[u8]) -> Vec<u8> {
    match range_end {
        b"" => key.to_vec(),
        b"\0" => [b"[", key, b", <open ended>"].concat(),
        end => [b"[", key, b", ", end, b")"].concat(),
    }
}

pub fn role_lines(role: &str, response: &AuthRoleGetResponse) -> Vec<u8> {
    let mut out = format!("Role {role}\n").into_bytes();
    for (head, kind) in [("KV Read:\n", Type::Read), ("KV Write:\n", Type::Write)] {
        out.extend_from_slice(head.as_bytes());
        let fits = |perm: &&Permission| perm.perm_type() == kind || perm.perm_type() == Type::Readwrite;
        for perm in response.perm.iter().filter(fits) {
            out.push(b'\t');
            out.extend(range_name(&perm.key, &perm.range_end));
            let is_prefix = perm.range_end != b"\0"[..]
                && !perm.range_end.is_empty()
                && prefix_end(&perm.key) == perm.range_end;
            if is_prefix {
                out.extend([b" (prefix ", &perm.key[..], b")"].concat());
            }
            out.push(b'\n');
        }
    }
    out
}

impl Printable for AuthRoleGetResponse {
    fn json(&self) -> Value {
        let perm = |perm: &Permission| {
            json_object_omitempty(vec![
                ("permType", json!(perm.perm_type)),
                ("key", base64(&perm.key)),
                ("range_end", base64(&perm.range_end)),
            ])
        };
        let fields = vec![("perm", self.perm.iter().map(perm).collect())];
        json_response(self.header, fields)
    }

    fn fields(&self) -> Option<Fields> {
        let fields = Fields::with_header(self.header.as_ref());
        Some(fields.each(&self.perm, |fields, perm| {
            // etcdctl also prints the leading space.
            let kind = match perm.perm_type() {
                Type::Read => " READ",
                Type::Write => " WRITE",
                Type::Readwrite => " READWRITE",
            };
            fields
                .value("PermType", kind)
                .text("Key", &perm.key)
                .text("RangeEnd", &perm.range_end)
        }))
    }

    fn protobuf(&self) -> Option<Vec<u8>> {
        Some(self.encode_to_vec())
    }
}

impl Printable for AuthRoleListResponse {
    fn json(&self) -> Value {
        json_response(self.header, vec![("roles", json!(self.roles))])
    }

    fn fields(&self) -> Option<Fields> {
        Some(Fields::with_header(self.header.as_ref()).value("Roles", quote_all(&self.roles)))
    }

    fn protobuf(&self) -> Option<Vec<u8>> {
        Some(self.encode_to_vec())
    }
}

impl Printable for AuthUserListResponse {
    fn json(&self) -> Value {
        json_response(self.header, vec![("users", json!(self.users))])
    }

    fn protobuf(&self) -> Option<Vec<u8>> {
        Some(self.encode_to_vec())
    }
}

impl Printable for AuthUserGetResponse {
    fn json(&self) -> Value {
        json_response(self.header, vec![("roles", json!(self.roles))])
    }

    fn protobuf(&self) -> Option<Vec<u8>> {
        Some(self.encode_to_vec())
    }
}

impl Printable for AuthStatusResponse {
    fn json(&self) -> Value {
        let fields = vec![
            ("enabled", json!(self.enabled)),
            ("authRevision", json!(self.auth_revision)),
        ];
        json_response(self.header, fields)
    }

    fn protobuf(&self) -> Option<Vec<u8>> {
        Some(self.encode_to_vec())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn role_output_matches_etcdctl() {
        let perm = |kind: Type, key: &'static [u8], end: &'static [u8]| Permission {
            perm_type: kind as i32,
            key: key.into(),
            range_end: end.into(),
        };
        let response = AuthRoleGetResponse {
            perm: vec![
                perm(Type::Read, b"a", b"b"),
                perm(Type::Read, b"a", b"c"),
                perm(Type::Readwrite, b"k", b""),
                perm(Type::Write, b"k", b"\0"),
            ],
            ..Default::default()
        };
        let lines =
            "Role r\nKV Read:\n\t[a, b) (prefix a)\n\t[a, c)\n\tk\nKV Write:\n\tk\n\t[k, <open ended>\n";
        assert_eq!(String::from_utf8_lossy(&role_lines("r", &response)), lines);
    }
}
