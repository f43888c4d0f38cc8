//! Resolves an argument that is a member's hexadecimal ID or its name.
//!
//! A name such as `db1` is also a hexadecimal number, so the member list decides. IDs take precedence, which
//! keeps every member addressable whatever the others are named.

use pontoon_client::Client;
use pontoon_proto::pb::etcdserverpb::Member;

use crate::terminal::error::CommandError;

/// Uses the endpoint's local member list, which needs no quorum.
pub async fn resolve(client: &Client, argument: &str) -> Result<u64, CommandError> {
    let list = client.members(false).await?;
    select(&list.members, argument).map_err(CommandError::bad_arguments)
}

pub fn select(members: &[Member], argument: &str) -> Result<u64, String> {
    let id = u64::from_str_radix(argument, 16).ok();
    if let Some(member) = members.iter().find(|member| Some(member.id) == id) {
        return Ok(member.id);
    }
    // A member has no name until it has started.
    let named = || members.iter().filter(|member| !member.name.is_empty());
    let matching: Vec<&Member> = named().filter(|member| member.name == argument).collect();
    match matching.as_slice() {
        [member] => Ok(member.id),
        // An unknown ID is left to the server, because scripts match on its error.
        [] => id.ok_or_else(|| {
            let names: Vec<&String> = named().map(|member| &member.name).collect();
            format!("no member is named {argument:?}: expected a hexadecimal ID or one of {names:?}")
        }),
        several => {
            let ids: Vec<String> = several.iter().map(|member| format!("{:x}", member.id)).collect();
            Err(format!(
                "several members are named {argument:?}: use one of the IDs {}",
                ids.join(", ")
            ))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn members() -> [Member; 6] {
        [
            (1, "node1"),
            (2, "db1"),
            (3, "1"),
            (4, ""),
            (10, "twin"),
            (11, "twin"),
        ]
        .map(|(id, name)| Member {
            id,
            name: name.to_string(),
            ..Member::default()
        })
    }

    #[test]
    fn precedence_is_known_id_then_name_then_unknown_id() {
        for (argument, id) in [("1", 1), ("0B", 11), ("node1", 1), ("db1", 2), ("db2", 0xdb2)] {
            assert_eq!(select(&members(), argument), Ok(id), "{argument}");
        }
    }

    #[test]
    fn unknown_empty_and_ambiguous_names_are_rejected() {
        for (argument, expected) in [("node", "\"node1\""), ("", "no member"), ("twin", "IDs a, b")] {
            let error = select(&members(), argument).unwrap_err();
            assert!(error.contains(expected), "{argument}: {error}");
        }
    }
}
