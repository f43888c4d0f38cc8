//! `auth`, `user`, `role`: authentication and RBAC.

pub mod user_keys;

use std::process::ExitCode;

use bytes::Bytes;
use clap::{Arg, ArgMatches, Command};
use pontoon_proto::pb::authpb::permission::Type;
use pontoon_proto::pb::authpb::{Permission, UserAddOptions};
use pontoon_proto::pb::etcdserverpb::*;

use crate::terminal::args::{
    OPEN_END, bytes, flag, optional, optional_bytes, positional, positional_text, prefix_range, text, value,
};
use crate::terminal::context::Context;
use crate::terminal::error::CommandError;
use crate::terminal::format::{range_name, role_lines};
use crate::terminal::shown::for_terminal;
use crate::terminal::{output, password};

pub fn commands() -> Vec<Command> {
    let group = |name: &'static str, about: &'static str| {
        Command::new(name)
            .about(about)
            .subcommand_required(true)
            .arg_required_else_help(true)
    };
    let auth = group("auth", "Manage authentication: enable, disable, status")
        .subcommand(
            Command::new("enable").about("Enable authentication; requires a root user with the root role"),
        )
        .subcommand(Command::new("disable").about("Disable authentication"))
        .subcommand(Command::new("status").about("Show whether authentication is enabled"));
    vec![auth, user_command(group), role_command(group)]
}

fn user() -> Arg {
    positional_text("username", "User name").required(true)
}

fn role() -> Arg {
    positional_text("role", "Role name").required(true)
}

fn interactive() -> Arg {
    optional(
        "interactive",
        "If false, read the password once from stdin, without a prompt",
    )
    .value_parser(clap::value_parser!(bool))
    .default_value("true")
    .hide_possible_values(true)
}

fn user_command(group: impl Fn(&'static str, &'static str) -> Command) -> Command {
    let named = |name: &'static str, about: &'static str| Command::new(name).about(about).arg(user());
    group(
        "user",
        "Manage users and their public keys: add, delete, get, list, passwd, grant-role, revoke-role",
    )
    .subcommand(
        Command::new("add")
            .about("Add a user; prompts for a password if none is given")
            .arg(positional_text("username", "User name, or NAME:PASSWORD").required(true))
            .arg(value("new-user-password", "Password of the new user"))
            .arg(flag(
                "no-password",
                "Create a user without a password, who can authenticate only by certificate or public key",
            ))
            .arg(value(
                "public-key",
                "Public key file, such as ~/.ssh/id_ed25519.pub, to authenticate with instead of a \
                 password; --key is an alias unless --cert is given",
            ))
            .arg(interactive()),
    )
    .subcommand(named("delete", "Delete a user"))
    .subcommand(
        named("get", "Show the roles of a user")
            .arg(flag("detail", "Also show the permissions of those roles")),
    )
    .subcommand(Command::new("list").about("List the users"))
    .subcommand(named("passwd", "Set a user's password").arg(interactive()))
    .subcommand(named("grant-role", "Grant a role to a user").arg(role()))
    .subcommand(named("revoke-role", "Revoke a role from a user").arg(role()))
    .subcommand(
        named("add-key", "Add a public key that a user can authenticate with").arg(
            positional_text(
                "public-key",
                "Public key file, such as ~/.ssh/id_ed25519.pub; - for stdin",
            )
            .required(true),
        ),
    )
    .subcommand(
        named(
            "revoke-key",
            "Revoke a user's public key and invalidate its tokens",
        )
        .arg(
            positional_text(
                "public-key",
                "Key fingerprint, as shown by list-keys, or public key file",
            )
            .required(true),
        ),
    )
    .subcommand(named("list-keys", "List a user's public keys"))
}

fn role_command(group: impl Fn(&'static str, &'static str) -> Command) -> Command {
    let named = |name: &'static str, about: &'static str| Command::new(name).about(about).arg(role());
    let range = |command: Command| {
        command
            .arg(positional("key", "The key").required(true))
            .arg(positional("endkey", "End of the range (exclusive)"))
            .arg(flag("prefix", "Apply to all keys with the prefix KEY"))
            .arg(flag("from-key", "Apply to all keys greater than or equal to KEY"))
    };
    let grant = named(
        "grant-permission",
        "Grant a role a permission on a key or a range",
    )
    .arg(positional_text("type", "Permission type: read, write or readwrite").required(true));
    group(
        "role",
        "Manage roles: add, delete, get, list, grant-permission, revoke-permission",
    )
    .subcommand(named("add", "Add a role with no permissions"))
    .subcommand(named("delete", "Delete a role and revoke it from all users"))
    .subcommand(named("get", "Show the permissions of a role"))
    .subcommand(Command::new("list").about("List the roles"))
    .subcommand(range(grant))
    .subcommand(range(named(
        "revoke-permission",
        "Revoke a permission from a role; the range must match the granted range exactly",
    )))
}

pub async fn run(context: &Context, verb: &str, matches: &ArgMatches) -> Result<ExitCode, CommandError> {
    let Some((action, matches)) = matches.subcommand() else {
        return Ok(ExitCode::SUCCESS);
    };
    match verb {
        "auth" => run_auth(context, action).await?,
        "user" => run_user(context, action, matches).await?,
        _ => run_role(context, action, matches).await?,
    }
    Ok(ExitCode::SUCCESS)
}

async fn run_auth(context: &Context, action: &str) -> Result<(), CommandError> {
    match action {
        "enable" => {
            context.client.auth_enable(AuthEnableRequest {}).await?;
            output::line("Authentication Enabled")
        }
        "disable" => {
            context.client.auth_disable(AuthDisableRequest {}).await?;
            output::line("Authentication Disabled")
        }
        _ => {
            let response = context.client.auth_status(AuthStatusRequest {}).await?;
            let message = format!(
                "Authentication Status: {}\nAuthRevision: {}",
                response.enabled, response.auth_revision
            );
            context.print_line(message, &response)
        }
    }
}

async fn run_user(context: &Context, action: &str, matches: &ArgMatches) -> Result<(), CommandError> {
    let client = &context.client;
    let name = || text(matches, "username").to_string();
    match action {
        "add" => user_add(context, matches).await,
        "delete" => {
            let response = client.user_delete(AuthUserDeleteRequest { name: name() }).await?;
            context.print_line(format!("User {} deleted", name()), &response)
        }
        "get" => user_get(context, matches).await,
        "passwd" => {
            let request = AuthUserChangePasswordRequest {
                password: new_password(matches, &name())?,
                name: name(),
                ..Default::default()
            };
            let response = client.user_change_password(request).await?;
            context.print_line("Password updated".to_string(), &response)
        }
        "grant-role" => {
            let role = text(matches, "role").to_string();
            let message = format!("Role {role} is granted to user {}", name());
            let request = AuthUserGrantRoleRequest { user: name(), role };
            let response = client.user_grant_role(request).await?;
            context.print_line(message, &response)
        }
        "revoke-role" => {
            let role = text(matches, "role").to_string();
            let message = format!("Role {role} is revoked from user {}", name());
            let request = AuthUserRevokeRoleRequest { name: name(), role };
            let response = client.user_revoke_role(request).await?;
            context.print_line(message, &response)
        }
        "add-key" => {
            let keys = user_keys::read_keys(text(matches, "public-key"))?;
            user_keys::add(context, &name(), keys).await
        }
        "revoke-key" => user_keys::revoke(context, matches).await,
        "list-keys" => user_keys::list(context, &name()).await,
        _ => {
            let response = client.user_list(AuthUserListRequest {}).await?;
            context.print(lines(&response.users), &response)
        }
    }
}

fn lines(names: &[String]) -> Vec<u8> {
    let lines = names
        .iter()
        .map(|name| [&for_terminal(name.as_bytes())[..], b"\n"].concat());
    lines.flatten().collect()
}

fn new_password(matches: &ArgMatches, user: &str) -> Result<String, CommandError> {
    match matches.get_one::<bool>("interactive") {
        Some(false) => password::read_line(),
        _ => password::prompt_twice(user),
    }
}

async fn user_add(context: &Context, matches: &ArgMatches) -> Result<(), CommandError> {
    let given = text(matches, "username");
    let no_password = matches.get_flag("no-password");
    // Read the keys first, so that a bad key file does not leave behind a user who cannot log in.
    let tls_key = matches.get_one::<String>("key-file");
    let keys = matches
        .get_one::<String>("public-key")
        .or(tls_key.filter(|_| !matches.contains_id("cert")));
    let keys = keys.map(|path| user_keys::read_keys(path)).transpose()?;
    let in_option = matches.get_one::<String>("new-user-password").cloned();
    let (name, password) = match (in_option, given.split_once(':')) {
        (Some(password), _) => (given.to_string(), password),
        (None, _) if no_password => (given.to_string(), String::new()),
        (None, Some((name, password))) => (name.to_string(), password.to_string()),
        // An empty password never authenticates.
        (None, None) if keys.is_some() => (given.to_string(), String::new()),
        (None, None) => (given.to_string(), new_password(matches, given)?),
    };
    if name.is_empty() {
        return Err(CommandError::bad_arguments("empty user name is not allowed"));
    }
    let request = AuthUserAddRequest {
        name: name.clone(),
        password,
        options: Some(UserAddOptions { no_password }),
        ..Default::default()
    };
    let response = context.client.user_add(request).await?;
    context.print_line(format!("User {name} created"), &response)?;
    user_keys::add(context, &name, keys.unwrap_or_default()).await
}

async fn user_get(context: &Context, matches: &ArgMatches) -> Result<(), CommandError> {
    let name = text(matches, "username").to_string();
    let response = context
        .client
        .user_get(AuthUserGetRequest { name: name.clone() })
        .await?;
    if !matches.get_flag("detail") {
        let message = format!("User: {name}\nRoles: {}", response.roles.join(" "));
        return context.print_line(message.trim_end_matches(' ').to_string(), &response);
    }
    output::line(format!("User: {name}"))?;
    for role in response.roles {
        output::line("")?;
        let answer = context
            .client
            .role_get(AuthRoleGetRequest { role: role.clone() })
            .await?;
        context.print(role_lines(&role, &answer), &answer)?;
    }
    Ok(())
}

async fn run_role(context: &Context, action: &str, matches: &ArgMatches) -> Result<(), CommandError> {
    let client = &context.client;
    let role = || text(matches, "role").to_string();
    match action {
        "add" => {
            let response = client.role_add(AuthRoleAddRequest { name: role() }).await?;
            context.print_line(format!("Role {} created", role()), &response)
        }
        "delete" => {
            let response = client.role_delete(AuthRoleDeleteRequest { role: role() }).await?;
            context.print_line(format!("Role {} deleted", role()), &response)
        }
        "get" => {
            let response = client.role_get(AuthRoleGetRequest { role: role() }).await?;
            context.print(role_lines(&role(), &response), &response)
        }
        "grant-permission" => {
            let (key, range_end) = permission_range(matches)?;
            let permission = Permission {
                perm_type: permission_type(text(matches, "type"))? as i32,
                key,
                range_end,
            };
            let request = AuthRoleGrantPermissionRequest {
                name: role(),
                perm: Some(permission),
            };
            let response = client.role_grant_permission(request).await?;
            context.print_line(format!("Role {} updated", role()), &response)
        }
        "revoke-permission" => {
            let (key, range_end) = permission_range(matches)?;
            let message = revoked_message(&key, &range_end, &role());
            let request = AuthRoleRevokePermissionRequest {
                role: role(),
                key,
                range_end,
            };
            let response = client.role_revoke_permission(request).await?;
            context.print(message, &response)
        }
        _ => {
            let response = client.role_list(AuthRoleListRequest {}).await?;
            context.print(lines(&response.roles), &response)
        }
    }
}

fn revoked_message(key: &[u8], range_end: &[u8], role: &str) -> Vec<u8> {
    let what = if range_end.is_empty() { "key" } else { "range" };
    let range = range_name(key, range_end);
    let head = format!("Permission of {what} ");
    let tail = format!(" is revoked from role {role}\n");
    [head.as_bytes(), &range, tail.as_bytes()].concat()
}

fn permission_type(text: &str) -> Result<Type, CommandError> {
    match text.to_lowercase().as_str() {
        "read" => Ok(Type::Read),
        "write" => Ok(Type::Write),
        "readwrite" => Ok(Type::Readwrite),
        _ => Err(CommandError::bad_arguments(format!(
            "invalid permission type: {text}; expected read, write or readwrite"
        ))),
    }
}

fn permission_range(matches: &ArgMatches) -> Result<(Bytes, Bytes), CommandError> {
    let key = bytes(matches, "key");
    let end = optional_bytes(matches, "endkey");
    match (matches.get_flag("prefix"), matches.get_flag("from-key"), end) {
        (true, true, _) => Err(CommandError::bad_arguments(
            "--from-key and --prefix flags are mutually exclusive",
        )),
        (true, _, Some(_)) => Err(CommandError::bad_arguments(
            "unexpected endkey argument with --prefix flag",
        )),
        (_, true, Some(_)) => Err(CommandError::bad_arguments(
            "unexpected endkey argument with --from-key flag",
        )),
        (true, ..) => Ok(prefix_range(key)),
        (_, true, None) => Ok((prefix_range(key).0, OPEN_END)),
        (_, _, end) => Ok((key, end.unwrap_or_default())),
    }
}
